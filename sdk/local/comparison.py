"""Compare a new local fleet with its baselines, on the data in its directory."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.device.config import DeviceConfig
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.models import download_version
from fleetfed.sdk.client.pages import ask_contributors
from fleetfed.sdk.comparison.compare import compare
from fleetfed.sdk.comparison.experiment import Experiment, InitialModel, Row
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.fleet import history_row
from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.layout import COORDINATOR_ID, FleetDirectory, write_json
from fleetfed.sdk.local.report import Report
from fleetfed.shared import config
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.errors import ConfigError


@dataclass(slots=True)
class Recording:
    """Collects what a comparison needs while the fleet runs, since the coordinator forgets old participants."""

    client: ControlClient
    directory: FleetDirectory
    initial: InitialModel
    devices: Sequence[str]
    seed: int
    _history: list[Row] = field(default_factory=list)
    _model: bytes = b""

    async def add_round(self, entry: RoundRow) -> None:
        """Record a finished round."""
        if entry.version:
            participants = await ask_contributors(self.client, entry.round)
            self._history.append(history_row(entry, participants, ready=len(self.devices)))

    async def finish(self) -> None:
        """Download the last version. After that, the fleet may stop."""
        if self._history:
            self._model = (await download_version(self.client, self._history[-1]["version"])).data

    async def add_comparison(self, report: Report, screen: Screen) -> Report:
        """Train the baselines, write ``comparison.png`` and ``report.json``, and return the extended report.

        Raises:
            ConfigError: No round made a version, or the data of a participant is not in the directory.
        """
        from matplotlib.figure import Figure

        stopped = threading.Event()

        def progress(name: str, finished_steps: int, total: int) -> None:
            if stopped.is_set():
                raise asyncio.CancelledError
            screen.progress(f"{name}: {finished_steps} of {total}")

        screen.say("Training the baselines")
        try:
            comparison = await asyncio.to_thread(
                compare, self._experiment(), self._model, self._history, progress=progress
            )
        finally:
            # Tell the thread to stop: Ctrl-C cancels only this coroutine, and the process would wait for the thread.
            stopped.set()
            screen.close()
        comparison.plot(Figure()).savefig(self.directory.path / "comparison.png", dpi=130)
        report = replace(report, comparison=comparison)
        write_json(self.directory.path / "report.json", report.to_json())
        return report

    def _experiment(self) -> Experiment:
        for row in self._history:
            if row["participants"] is None or not set(row["participants"]) <= set(self.devices):
                raise ConfigError(
                    f"cannot compare the run: round {row['round']} had participants whose data is unknown. "
                    "Use --compare only with the devices in DATA"
                )
        coordinator = config.load(CoordinatorConfig, self.directory.config(COORDINATOR_ID))
        devices = {name: config.load(DeviceConfig, self.directory.config(name)) for name in self.devices}
        return Experiment(
            initial=self.initial,
            config=coordinator.rounds,
            optimizer=coordinator.optimizer,
            devices={name: DataSource(device_config.data) for name, device_config in devices.items()},
            validation=None if coordinator.validation is None else DataSource(coordinator.validation),
            seed=self.seed,
        )
