"""Read a simulated device's source with the real device's code."""

from __future__ import annotations

from collections.abc import Callable

from fleetfed.device.training.data import TrainingData
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard


class DeviceData(TrainingData):
    """The `TrainingData` of a source, which uses its kept examples. Notes are ignored by default."""

    def __init__(self, source: DataSource, on_note: Callable[[str], object] = lambda _: None) -> None:
        super().__init__(source.config, arrays=source.arrays, on_note=on_note)
        self._source = source

    def _load(self, config: DataConfig, card: ModelCard | None) -> Dataset:
        return self._source.kept.load(config, card, self._source.arrays)
