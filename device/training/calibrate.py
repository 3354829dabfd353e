"""Measure what is normal for each machine. The results go into ``model.json``, and stay on the device."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final, Protocol

import numpy as np

from fleetfed.device.training import anomaly, window_score
from fleetfed.device.training.trainer import InterruptedCheckError
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.fitting.machine_statistics import find_without_rare_peaks
from fleetfed.shared.data.readings.examples import MAX_WINDOWS_PER_MACHINE, MachineExamples, read_machines
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.series import SHORT_HISTORY_SECONDS
from fleetfed.shared.training.features import Batches, uncached

_WINDOWS_PER_CHUNK: Final = 16


class InferenceModel(Protocol):
    """A model that can be calibrated."""

    card: ModelCard

    def infer(self, x: Array, *, chunk: int = ...) -> Array:
        """Return the outputs, as `Model.infer` does."""


def calibrate_detector(
    model: InferenceModel,
    holdout: Dataset,
    margin: float,
    interrupted: Callable[[], bool] = bool,
    batches: Batches = uncached,
    machine: MachineExamples | None = None,
) -> dict[str, Any] | None:
    """Return the ``anomaly`` entry for one machine's held-out examples, or None as `describe_threshold` does.

    A detector of channels uses all of the machine's windows, because a few held-out blocks would miss some states.
    ``machine`` is the source of the examples, if they come from timed readings.

    Raises:
        InterruptedCheckError: ``interrupted`` returned true.
    """
    if model.card.series is not None and holdout.statistics:
        return _calibrate_windows(model, holdout, margin, interrupted, machine)
    errors = []
    for index in np.arange(len(holdout))[-anomaly.MAX_THRESHOLD_EXAMPLES :]:
        if interrupted():
            raise InterruptedCheckError
        x = holdout.batch(index[None])[0]
        model_input = batches(model, holdout, index[None])[0] if isinstance(model, Model) else x
        output = model.infer(model_input, chunk=1)
        errors.append(anomaly.channel_errors(x, output, model.card.inputs[0].std).mean())
    entry = anomaly.describe_threshold(np.array(errors), margin)
    if entry is not None and holdout.statistics:
        (statistics,) = holdout.statistics
        entry |= statistics.describe()
    return entry


def _calibrate_windows(
    model: InferenceModel,
    data: Dataset,
    margin: float,
    interrupted: Callable[[], bool],
    machine: MachineExamples | None,
) -> dict[str, Any] | None:
    series = model.card.series
    assert series is not None
    (statistics,) = data.statistics
    (windows,) = data.all_inputs.values()
    x = statistics.standardize(
        windows[:: math.ceil(len(windows) / MAX_WINDOWS_PER_MACHINE)] * np.float32(data.scales[0])
    )
    x = x[find_without_rare_peaks(x)]
    if len(x) < anomaly.MIN_THRESHOLD_EXAMPLES:
        return None
    parts = []
    for chunk in np.split(x, range(_WINDOWS_PER_CHUNK, len(x), _WINDOWS_PER_CHUNK)):
        if interrupted():
            raise InterruptedCheckError
        parts.append(window_score.reconstruction_errors(chunk, model.infer(chunk)))
    errors = np.concatenate(parts)
    if not np.isfinite(errors).all():
        return None
    is_dead = np.array([machine is not None and name in machine.dead for name in series.names])
    history_seconds = machine.before - machine.since if machine else len(windows) * series.period
    precision = window_score.fit_precision(x, is_dead, expects_drift=history_seconds < SHORT_HISTORY_SECONDS)
    # The model needs all channels, so its reconstruction error is ignored if any channel is dead.
    error_weights = np.zeros(len(is_dead)) if is_dead.any() else window_score.fit_error_weights(errors)
    return {
        "threshold": margin,
        "margin": margin,
        "examples": len(x),
        **statistics.describe(),
        "precision": precision.tolist(),
        "error_weights": error_weights.tolist(),
    }


def calibrate_classifier(examples: Dataset, card: ModelCard) -> dict[str, Any]:
    """Return the only machine's part of the ``machines`` entry, for a source of labeled windows."""
    (statistics,) = examples.statistics
    windows = int(np.count_nonzero(examples.all_targets == card.normal_class))
    return {
        "windows": windows,
        "last_label": 0,
        "stuck_after": [0] * len(statistics.mean),
        "statistics": statistics.describe(),
    }


def calibrate_machines(
    model: InferenceModel, config: DataConfig, margin: float, interrupted: Callable[[], bool] = bool
) -> dict[str, dict[str, Any]]:
    """Return the ``machines`` entry for a source of readings.

    Raises:
        DataError: the source cannot be read.
        InterruptedCheckError: ``interrupted`` returned true.
    """
    machines = read_machines(config, model.card, Skipped(), for_calibration=True)
    return {name: calibrate_machine(model, machine, config, margin, interrupted) for name, machine in machines.items()}


def calibrate_machine(
    model: InferenceModel,
    machine: MachineExamples,
    config: DataConfig,
    margin: float,
    interrupted: Callable[[], bool] = bool,
) -> dict[str, Any]:
    """Return one machine's part of the ``machines`` entry. Raise as `calibrate_detector`."""
    card = model.card
    entry: dict[str, Any] = {
        "windows": machine.available if card.is_detector else machine.rows,
        "time": machine.before,
        "last_label": machine.last_label,
        "serial": machine.serial,
        "stuck_after": machine.stuck_after,
    }
    if card.names_faults:
        entry["windows"] = machine.normal
        entry["statistics"] = machine.statistics.describe() if machine.statistics else None
    if card.is_detector:
        entry |= {"anomaly": None, "dead": machine.dead, "includes_alarms": machine.includes_alarms}
    if card.is_detector and len(machine.x) and len(examples := dataset.of_machines([machine], card)):
        _, holdout = dataset.split(examples, holdout=config.holdout, seed=config.seed)
        entry["anomaly"] = calibrate_detector(model, holdout, margin, interrupted, machine=machine)
    return entry
