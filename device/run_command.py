"""The process of ``fleetfed-device run``: one device, or several in threads, until a signal stops them."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from fleetfed.device.config import DeviceConfig, load
from fleetfed.device.runtime import DeviceRuntime
from fleetfed.device.store import DeviceStore
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.supervisor import AnyTrainer, ProcessFailedError, TrainerProcess, run_on
from fleetfed.device.training.trainer import Signals
from fleetfed.device.training.work import CheckData
from fleetfed.shared.clock import SHARING
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system.fatal import single_error
from fleetfed.shared.system.logs import MEMBER, make_thread
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.version import software_version

_log = logging.getLogger(__name__)

_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})


@contextmanager
def open_trainer(config: DeviceConfig, directory: Path, *, fork: bool = False) -> Iterator[AnyTrainer]:
    """Provide a device's trainer in a child process. With ``[faas]`` there is none: nothing trains on this machine.

    Args:
        config: the device's configuration.
        directory: where the user's modules are searched, in addition to the installed ones.
        fork: whether the first child may be a fork. True only while this process has not loaded any key.

    Raises:
        ConfigError: as `make_trainer`.
    """
    if config.faas is not None:
        yield make_trainer(config)
        return
    with closing(TrainerProcess(config, directory.resolve())) as trainer:
        if fork:
            trainer.fork()
        yield trainer


class DeviceProcess:
    """Runs devices until SIGTERM or SIGINT. Create it in the main thread, before any other thread starts.

    Args:
        once, wait: as for `DeviceRuntime.run`.
    """

    def __init__(self, *, once: bool, wait: float) -> None:
        self._once, self._wait = once, wait
        self._runtimes: list[DeviceRuntime] = []
        self._stopping = threading.Event()
        # Threads inherit the mask, so all of them leave the signals to the one that waits for them.
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        make_thread(self._stop_at_signal, name="signals").start()

    def run(self, config: DeviceConfig, identity: Identity, trainer: AnyTrainer) -> None:
        """Run one device in this thread.

        Raises:
            FleetFedError, OSError: as `DeviceRuntime.run`.
        """
        if config.trainer:
            # A wrong factory is a wrong setting, and ends the process. The running device reports a crash or a hang.
            with suppress(ProcessFailedError):
                run_on(trainer, CheckData(None), Signals(self._stopping.is_set))
        with single_error(config.state):
            store = DeviceStore(config.state)
            runtime = DeviceRuntime(config, identity, store, trainer, software=software_version("device"))
            self._runtimes.append(runtime)
            if self._stopping.is_set():
                runtime.request_stop()
            runtime.run(once=self._once, wait=self._wait)

    def run_several(self, paths: Sequence[Path]) -> list[Path]:
        """Run a device for each ``device.toml``; return those that failed, which does not stop the others."""
        failed: list[Path] = []
        paths = list({path.resolve(): path for path in paths}.values())
        threads = [make_thread(self._run_one_of, path, len(paths), failed, name=str(path)) for path in paths]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return sorted(failed)

    def _run_one_of(self, path: Path, devices: int, failed: list[Path]) -> None:
        try:
            config = load(path)
            identity = Identity.load(config.identity, role=Role.DEVICE)
            MEMBER.set((identity.certificate.id, identity.certificate.site))
            SHARING.set(devices)
            with open_trainer(config, path.parent) as trainer:
                self.run(config, identity, trainer)
        except Exception as error:  # noqa: BLE001 - the other devices keep running
            expected = isinstance(error, FleetFedError | OSError)
            _log.error("the device configured in %s has stopped: %s", path, error, exc_info=not expected)
            failed.append(path)

    def _stop_at_signal(self) -> None:
        signal.sigwait(_SIGNALS)
        self._stopping.set()
        for runtime in self._runtimes:
            runtime.request_stop()
