"""Compare a local fleet's release with the model that the fleet was created with."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.device.config import DeviceConfig
from fleetfed.sdk.checks.original import OriginalComparison, RunData, compare_with_original
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.client.models import download_version
from fleetfed.sdk.comparison.experiment import InitialModel
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.local.ending import active_release
from fleetfed.sdk.local.fleet import FleetProcesses
from fleetfed.sdk.local.layout import COORDINATOR_ID, FleetDirectory
from fleetfed.shared import config
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError, RejectedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.installed import load_torch_module


async def compare_release(fleet: FleetProcesses, client: ControlClient, view: View) -> OriginalComparison | None:
    """Compare the release, or else the latest version, with the original; None if that did not arrive trained."""
    directory = fleet.directory
    # The coordinator deletes old versions, but never the file that the fleet was created with.
    first_file = directory.role(COORDINATOR_ID) / "model.tflite"
    first_card = ModelCard.decode(first_file.with_suffix(".card").read_bytes())
    if not first_card.counts_as_trained:
        return None
    release = active_release(view)
    version = release.version if release else view.versions[0].version
    name = f"version {version}, which is {'released' if release else 'not released'}"
    try:
        coordinator = config.load(CoordinatorConfig, directory.config(COORDINATOR_ID))
        module = load_torch_module(coordinator.torch_module)
        first = InitialModel(first_file.read_bytes(), first_card, module)
        data = _data_of(coordinator, directory, (device.id for device in fleet.topology.devices))
        fetched = await download_version(client, version)
    except (ConfigError, OSError, CommandFailedError, NoAnswerError, RejectedError) as error:
        return OriginalComparison(result=name, problem=str(error).rstrip("."))
    result = InitialModel(fetched.data, ModelCard.decode(fetched.card), module)
    return await asyncio.to_thread(compare_with_original, first, result, name, data)


def _data_of(coordinator: CoordinatorConfig, directory: FleetDirectory, devices: Iterable[str]) -> RunData:
    return RunData(
        devices={name: DataSource(config.load(DeviceConfig, directory.config(name)).data) for name in devices},
        validation=None if coordinator.validation is None else DataSource(coordinator.validation),
        is_private=coordinator.rounds.privacy is not None,
    )
