"""Detect anomalies after a simulation, with the calibration code that a device runs for each release."""

from __future__ import annotations

import warnings

from fleetfed.device.training.anomaly import MIN_THRESHOLD_EXAMPLES, Anomaly, detect, statistics_in
from fleetfed.device.training.calibrate import calibrate_detector, calibrate_machines
from fleetfed.sdk.data.device_data import DeviceData
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import Scaling
from fleetfed.shared.model.runtime.interpreter import Model


def find_anomalies(model: Model, x: Array, normal: DataSource, *, margin: float, machine: str) -> Anomaly:
    """Implement `Run.anomaly`."""
    card = model.card
    if not card.is_detector:
        raise ConfigError(f"anomaly() needs an autoencoder, but {card.name} is not one. Use predict()")
    if x.shape[1:] != card.input_shape or not len(x):
        raise ConfigError(f"x has shape {x.shape}, but must be a batch of examples of shape {card.input_shape}")
    data = DeviceData(normal)
    if data.has_readings(card):
        machines = calibrate_machines(model, normal.config, margin)
        if machine not in machines:
            raise ConfigError(f"`normal` has no readings of the machine {machine!r}. Its machines are {list(machines)}")
        entry = machines[machine]["anomaly"]
    else:
        entry = calibrate_detector(model, data.read(card)[1], margin)
    if entry is None:
        raise ConfigError(f"a threshold needs {MIN_THRESHOLD_EXAMPLES} held-out examples. Pass more data as `normal`")
    if card.scales_on_device:
        x = statistics_in(entry).standardize(x)
    elif card.inputs[0].std or card.inputs[0].scaling is Scaling.NONE:
        warnings.warn(
            f"model {card.name} does not use each machine's own statistics, so it misses faults if machines or "
            'channels differ in size. Build it with fleetfed.build(model, standardize="device")',
            stacklevel=3,
        )
    return detect(x, model.infer(x), card.inputs[0].std, entry, entry["threshold"])
