"""The common lifecycle of every long-running service.

`run_program` runs a service as a process. It locks the state directory, stops gracefully on SIGTERM and SIGINT, and
fails with one error that names the remedy. `Service` is the base class of a fleet member. It serves metrics and health
checks, feeds systemd's watchdog, and writes ``status.json``. With `Service.once` it also stops automatically.

A service is the default task of its process. It runs one more instance of its class for each named task, and restarts
within the process when the task names change.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, Self, cast

from fleetfed.shared.clock import steady_ms, unix_ms
from fleetfed.shared.errors import CorruptStateError, UnreadableStateError
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.monitoring.server import MonitoringServer
from fleetfed.shared.system import health
from fleetfed.shared.system.fatal import single_error
from fleetfed.shared.system.files import lock_directory, write_unsynced
from fleetfed.shared.system.logs import in_task, set_log_identity
from fleetfed.shared.system.memory import peak_mb
from fleetfed.shared.system.on_demand import EXIT_CHECK_INTERVAL_SECONDS, IdleWatch, Workload
from fleetfed.shared.system.state_directory import check_format, inherit_format, task_directory
from fleetfed.shared.system.systemd import Condition, Notifier, run_watchdog
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.version import software_version
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.readiness import ANNOUNCE_AFTER_MS, LastingCause, NotReady

_log = logging.getLogger(__name__)

STATUS_FILE: Final = "status.json"


class Runnable(Protocol):
    """A service that runs until `stop`."""

    async def run(self) -> bool | None:
        """Run until `stop`, or until an error; return True to be replaced by a new instance."""

    def stop(self) -> None:
        """Ask `run` to return."""


def run_program(
    state: Path,
    make: Callable[[], Runnable],
    *,
    replaceable: Collection[str] | None = (),
    make_waiting: Callable[[UnreadableStateError], Runnable] | None = None,
) -> None:
    """Run a service until SIGTERM or SIGINT.

    Args:
        state: the service's state directory, which no second process may use meanwhile.
        make: creates the service, on its event loop.
        replaceable: as for `check_format`. Such a file is also deleted if it is corrupt, and the service starts again.
        make_waiting: creates a substitute for a service that cannot read its state; None to raise that error.

    Raises:
        ConfigError: a setting is wrong, or another process uses the directory.
        StorageError: the directory is corrupt or cannot be written.
    """

    async def serve(service: Runnable) -> bool | None:
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(signal_number, service.stop)
        with single_error(state):
            return await service.run()

    async def run() -> None:
        should_run: bool | None = True
        while should_run:
            try:
                should_run = await serve(make())
            except UnreadableStateError as error:
                if make_waiting is None:
                    raise
                should_run = await serve(make_waiting(error))

    with single_error(state), lock_directory(state):
        for directory in (state, *state.glob("tasks/*/")):
            check_format(directory, replaceable=replaceable)
        try:
            asyncio.run(run())
        except CorruptStateError as error:
            if error.path is None or not any(map(error.path.match, replaceable or ())):
                raise
            _log.warning("%s. Deleting the file and restarting without it", error)
            for suffix in ("", "-wal", "-shm", "-journal"):
                Path(f"{error.path}{suffix}").unlink(missing_ok=True)
            asyncio.run(run())


class Service(ABC):
    """The base class of a long-running member. Create it on its event loop, and `run` it once.

    Args:
        role: the service's role, such as "gateway".
        certificate: the member's certificate.
        state: directory that receives ``status.json``.
        monitoring: where metrics and health checks are served.

    Attributes:
        systemd: the notifier through which the service reports that it is ready.
        idle_watch: decides when a service that runs on demand stops; None for one that runs until `stop`.
        asleep: whether the service is stopping because it is idle or restarts. It then starts no new work.
        task_names: the named tasks that the process serves. The default task sets them before `run`.
        tasks: the service of each named task, by name, while `run` runs.
    """

    def __init__(self, role: str, certificate: Certificate, state: Path, monitoring: MonitoringConfig) -> None:
        set_log_identity(certificate.id, certificate.site)
        self.certificate = certificate
        self.id = certificate.id
        self.software = software_version(role)
        self._role = role
        self._state = state
        self._monitoring = monitoring
        self.systemd = Notifier()
        self.idle_watch: IdleWatch | None = None
        self.asleep = False
        self.task_names: tuple[str, ...] = ()
        self.tasks: dict[str, Self] = {}
        self._restarting = False
        self._stop = asyncio.Event()
        self._status_due = asyncio.Event()
        self._written_status = ""
        # A cancelled write continues in its thread. With a single thread, the last write cannot overtake it.
        self._status_thread = ThreadPoolExecutor(1, thread_name_prefix="status")

    # --- What a role adds ---------------------------------------------------------------------------------------------

    @abstractmethod
    async def start(self) -> Iterable[Coroutine[Any, Any, None]]:
        """Begin the work, and return the coroutines that continue it until they are cancelled."""

    @abstractmethod
    async def say_goodbye(self) -> None:
        """Send the last messages of a clean stop, while the coroutines still run."""

    @abstractmethod
    async def close(self) -> None:
        """Release files, threads and connections after the last coroutine has ended, even if `start` failed."""

    @abstractmethod
    def not_ready(self) -> NotReady:
        """Return why this service cannot work now."""

    @abstractmethod
    def status(self) -> dict[str, object]:
        """Return this service's entries for ``status.json``, in addition to the common ones."""

    @abstractmethod
    def collect(self) -> Samples:
        """Return the metrics; see `fleetfed.shared.monitoring.server.MonitoredRole`."""

    def workload(self, watch: IdleWatch) -> Workload:
        """Return this service's pending work. Roles that can run on demand override this."""
        return Workload.BUSY

    def make_task(self, name: str) -> Self:
        """Return the service of a named task, which shares this one's connections. Roles with tasks override this."""
        raise NotImplementedError

    def announce_not_ready(self, cause: str) -> None:  # noqa: B027 - optional
        """Publish a lasting cause of `not_ready`, or its end. Roles with a presence override this."""

    # --- What all do --------------------------------------------------------------------------------------------------

    def not_ready_reason(self) -> str:
        """Return why this service cannot work now, in one line; empty if it can."""
        return self.not_ready().reason

    def once(self, wait: float | None) -> Self:
        """Make `run` return when no work is due. ``wait`` is passed to `IdleWatch`; None changes nothing."""
        if wait is not None:
            self.idle_watch = IdleWatch(wait, now=steady_ms())
        return self

    @property
    def last_state(self) -> MemberState:
        """The state to report in the goodbye. Rounds wait for a member that its timer will start again."""
        return MemberState.SLEEPING if self.asleep else MemberState.DISCONNECTED

    def stop(self) -> None:
        """Ask `run` to say goodbye and return."""
        self._restarting = False
        self._stop.set()

    def restart(self) -> None:
        """Ask `run` to return True. Rounds wait for the member meanwhile."""
        if not self._stop.is_set():
            self._restarting = True
            self._fall_asleep()
            self._stop.set()

    async def run(self) -> bool:
        """Serve until `stop` or `restart`; return whether it was `restart`.

        Raises:
            ConfigError: the address in ``[monitoring] listen`` cannot be listened on.
            ExceptionGroup: a coroutine failed.
        """
        monitoring: MonitoringServer | None = None
        try:
            for name in self.task_names:
                self.tasks[name] = cast("Self", in_task(name).run(self.make_task, name))
                self.tasks[name].idle_watch = self.idle_watch
                # A task can be added after `run_program` has checked the directories, so mark its directory here.
                inherit_format(task_directory(self._state, name), self._state)
            monitoring = MonitoringServer(self._monitoring, self)
            async with asyncio.TaskGroup() as group:
                # Starting may take long, and systemd's watchdog must be fed meanwhile.
                running = [group.create_task(run_watchdog(self.systemd))]
                work = {
                    name: [*await group.create_task(service.start(), context=in_task(name)), service._keep_status()]
                    for name, service in self.every_task.items()
                }
                running += [
                    group.create_task(coroutine, context=in_task(name)) for name in work for coroutine in work[name]
                ]
                if self.idle_watch is not None:
                    running.append(group.create_task(self._stop_when_idle(self.idle_watch)))
                await self._stop.wait()
                if not self._restarting:
                    self.systemd.stopping()
                await asyncio.gather(*(service.say_goodbye() for service in self.every_task.values()))
                for future in running:
                    future.cancel()
        finally:
            if monitoring is not None:
                monitoring.close()
            for service in reversed(self.every_task.values()):
                await service.close()
                await service._write_status()
                service._status_thread.shutdown()
        return self._restarting

    @property
    def every_task(self) -> dict[str, Self]:
        """The services of all tasks by name. This one, the default task, has the empty name."""
        return {"": self, **self.tasks}

    def collect_all(self) -> Samples:
        """Return the metrics of all tasks."""
        samples = self.collect()
        samples.tasks = {name: service.collect() for name, service in self.tasks.items()}
        return samples

    def set_connected(self, connected: bool) -> None:
        """Record whether the service is connected, for systemd and the status."""
        if connected:
            self.systemd.ready("connected")
        else:
            self.systemd.status("not connected", Condition.NOT_CONNECTED)
        self.update_status()

    def record_activity(self) -> None:
        """Record work that may be too short for `workload` to show it."""
        if self.idle_watch is not None:
            self.idle_watch.record_activity(steady_ms())

    def update_status(self) -> None:
        """Schedule a write of ``status.json``."""
        self._status_due.set()

    async def _stop_when_idle(self, watch: IdleWatch) -> None:
        while not self._stop.is_set():
            workload = max(service.workload(watch) for service in self.every_task.values())
            if watch.is_over(workload, not_ready_reason=self.not_ready_reason(), now=steady_ms()):
                reason = "no work arrived within --wait" if workload is Workload.EXPECTED else "no more work is due"
                _log.info("the %s is exiting: %s", self._role, reason)
                self._fall_asleep()
                self.stop()
            await asyncio.sleep(EXIT_CHECK_INTERVAL_SECONDS)

    def _fall_asleep(self) -> None:
        for service in self.every_task.values():
            service.asleep = True

    async def _keep_status(self) -> None:
        """Write the status when it changed, and touch the file regularly as a sign of life."""
        cause = LastingCause()
        while True:
            idle = not self._status_due.is_set()
            self._status_due.clear()
            if cause.update(self.not_ready().cause, steady_ms()) and not self._stop.is_set():
                self.announce_not_ready(cause.announced)
            await self._write_status(idle=idle)
            await asyncio.sleep(health.MIN_WRITE_INTERVAL_SECONDS)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ANNOUNCE_AFTER_MS / 1000 if cause.is_pending else health.HEARTBEAT_SECONDS):
                    await self._status_due.wait()

    async def _write_status(self, *, idle: bool = False) -> None:
        path = self._state / STATUS_FILE
        status = self._status()
        # Keepalive packets change the traffic counts, which is not worth a write to flash.
        content = repr([value for name, value in status.items() if not name.startswith(("updated", "wire"))])
        if idle and content == self._written_status and path.exists():
            write = partial(health.touch, path)
        else:
            write = partial(write_unsynced, path, (json.dumps(status, indent=2, sort_keys=True) + "\n").encode())
        try:
            await asyncio.get_running_loop().run_in_executor(self._status_thread, write)
            self._written_status = content
        except OSError as error:
            # A full disk also stops the database, whose error ends the process. A missing status file is no reason to
            # exit.
            _log.warning("cannot write %s: %s", path, error)

    def _status(self) -> dict[str, object]:
        return {
            "role": self._role,
            "id": self.id,
            "software": self.software,
            "pid": os.getpid(),
            "updated": unix_ms(),
            "not_ready_reason": self.not_ready_reason(),
            "rss_mb_max": round(peak_mb(), 1),
            **({"tasks": self.task_names} if self.tasks else {}),
            **self.status(),
        }
