"""Run in place of a service whose essential state file is unreadable, until that file changes.

Nothing is verified, signed or sent meanwhile, except for a member's presence. A presence is unsigned, and needs only
the TLS files of the identity.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Coroutine, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from fleetfed.shared.clock import steady_ms, unix_ms
from fleetfed.shared.errors import ConfigError, StorageError, UnreadableStateError
from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.task_session import SharedConnection, TaskSession
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.node.service import STATUS_FILE, Service
from fleetfed.shared.node.unknown_fields import UnknownFields
from fleetfed.shared.system import health
from fleetfed.shared.system.state_directory import make_task_directory, task_directory
from fleetfed.shared.system.systemd import Condition
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.readiness import NotReady

_log = logging.getLogger(__name__)

STATE_UNREADABLE: Final = "state_unreadable"
"""The problem that a member's presence reports if a state file is corrupt, missing or not accessible."""
_FILE_POLL_SECONDS: Final = 0.5
_SERVICE_START_RETRY_INTERVAL_MS: Final = 600_000
"""The service tries again after this time even if no file changed. This covers errors without a file to watch, such as
those of a database."""
_COMMON_STATUS_KEYS: Final = ("role", "id", "software", "pid", "updated", "not_ready_reason", "rss_mb_max")


@dataclass(frozen=True, slots=True)
class Uplink:
    """Where a member publishes its presence: the connection, its state topic, and its tasks (empty for the default)."""

    connection: ConnectionConfig
    topic: str
    tasks: Sequence[str]


class WaitingService(Service):
    """Reports an `UnreadableStateError` in the log, the status and the presence. `run` returns True to try again.

    Args:
        error: What cannot be read.
        identity: The member's identity.
        state, monitoring: As for `Service`.
        uplink: None to publish no presence.
    """

    def __init__(
        self,
        error: UnreadableStateError,
        identity: Identity,
        state: Path,
        monitoring: MonitoringConfig,
        uplink: Uplink | None = None,
    ) -> None:
        super().__init__(identity.certificate.role.name.lower(), identity.certificate, state, monitoring)
        self._error = error
        self._identity = identity
        self._stamps = _stamps(error.paths)
        self._last_status = _last_status(state / STATUS_FILE)
        self._is_task = False
        unknown = UnknownFields(identity.verifier())
        unknown.record("state", error.unknown)
        clock = FleetClock(self.certificate, wall_clock=unix_ms, steady=steady_ms)
        self._presence = OwnPresence(self.certificate, clock, software=self.software, unknown=unknown)
        self._presence.problem = STATE_UNREADABLE
        self._sessions: dict[str, TaskSession] = {}
        if uplink is not None:
            self.task_names = tuple(filter(None, uplink.tasks))
            self._add_sessions(uplink)

    def _add_sessions(self, uplink: Uplink) -> None:
        shared = SharedConnection()
        for task in uplink.tasks:
            self._sessions[task] = TaskSession(
                uplink.connection,
                task=task,
                connection=shared,
                subscriptions=[],
                on_connect=partial(self._announce, task, uplink.topic),
                on_message=_ignore,
                on_disconnect=_ignore,
                will=WillMessage(topic=uplink.topic, payload=self._presence.will, qos=1, retain=True),
            )

    async def _announce(self, task: str, topic: str) -> None:
        self._sessions[task].retain(topic, self._presence.ready())

    def make_task(self, name: str) -> Self:
        """Return a service that only keeps a named task's status file."""
        directory = task_directory(self._state, name)
        make_task_directory(directory)
        task = type(self)(self._error, self._identity, directory, self._monitoring)
        task._is_task = True
        return task

    async def start(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that watch the files and keep the connection."""
        if self._is_task:
            return []
        _log.error("%s", self.not_ready_reason())
        self.systemd.ready(self.not_ready_reason(), Condition.STATE_UNUSABLE)
        return [self._watch(), *(session.run() for session in self._sessions.values())]

    async def _watch(self) -> None:
        until = steady_ms() + _SERVICE_START_RETRY_INTERVAL_MS
        while steady_ms() < until:
            await asyncio.sleep(_FILE_POLL_SECONDS)
            if _stamps(self._error.paths) != self._stamps:
                break
        self.restart()

    async def say_goodbye(self) -> None:
        """Replace the will. The member stays not ready while it retries, so that no round waits for it."""
        last = self._presence.ready() if self.asleep else self._presence.for_state(self.last_state)
        for session in self._sessions.values():
            with contextlib.suppress(TimeoutError, SessionLostError, PublishRejectedError):
                await session.say_goodbye(last)

    async def close(self) -> None:
        """Do nothing, because no file is open."""

    def not_ready(self) -> NotReady:
        """Return what cannot be read, and the remedy."""
        return NotReady(f"the {self._role} takes part in no round: {self._error}")

    def status(self) -> dict[str, object]:
        """Return the entries of the last run, because a device continues its history and its counts from them."""
        return self._last_status | {"state": "stopped"}

    def collect(self) -> Samples:
        """Return the metrics of identity and readiness."""
        samples = Samples(MetricSource(self._role))
        common_metrics.add_identity(samples, self.certificate, ready=self.not_ready_reason())
        return samples


async def _ignore(*_: object) -> None:
    """Drop an event of the session."""


def _stamps(paths: Iterable[Path]) -> dict[Path, tuple[int, int]]:
    """Return values that change when a file is written, replaced or deleted, or gets other permissions."""
    stamps = {}
    for path in paths:
        with contextlib.suppress(OSError):
            stat = path.stat()
            stamps[path] = stat.st_ino, stat.st_ctime_ns
    return stamps


def _last_status(path: Path) -> dict[str, object]:
    try:
        status = health.read(path)
    except (ConfigError, StorageError):
        return {}
    return {key: value for key, value in status.items() if key not in _COMMON_STATUS_KEYS}
