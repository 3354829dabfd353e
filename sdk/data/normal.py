"""Measure a machine's statistics in normal operation for a classifier, as a device does for each release."""

from __future__ import annotations

import numpy as np

from fleetfed.sdk.data.sources import Data, DataSource
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.machine_statistics import MachineStatistics
from fleetfed.shared.data.readings.examples import has_readings, read_machines
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard


def measure_normal(normal: Data, card: ModelCard, machine: str) -> MachineStatistics:
    """Return the statistics for `Run.predict`'s ``normal`` and ``machine``. Raise `ConfigError` if none is normal."""
    if isinstance(normal, np.ndarray):
        normal = normal, np.full(len(normal), card.normal_class)
    source = DataSource.of(normal, DataConfig(), name="normal")
    if source.arrays is not None or not has_readings(source.config, card):
        return dataset.load(source.config, card, arrays=source.arrays).statistics[0]
    machines = read_machines(source.config, card, Skipped())
    if machine not in machines:
        raise ConfigError(f"`normal` has no readings of the machine {machine!r}. Its machines are {list(machines)}")
    statistics = machines[machine].statistics
    if statistics is None:
        raise ConfigError("`normal` has no complete window without a fault. Pass a log of normal operation")
    return statistics
