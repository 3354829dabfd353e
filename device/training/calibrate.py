"""Measure what is normal for each machine. The results go into ``model.json``, and stay on the device."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from fleetfed.device.training import anomaly
from fleetfed.device.training.trainer import InterruptedCheckError
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.features import Batches, uncached
from fleetfed.shared.data.readings.examples import read_machines
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.ordinary import OrdinaryModel


def calibrate_detector(
    model: Model | OrdinaryModel,
    holdout: Dataset,
    margin: float,
    interrupted: Callable[[], bool] = bool,
    batches: Batches = uncached,
) -> dict[str, Any] | None:
    """Return the ``anomaly`` entry for one machine's held-out examples, or None as `describe_threshold` does.

    Raises:
        InterruptedCheckError: ``interrupted`` returned true.
    """
    errors = []
    for index in np.arange(len(holdout))[-anomaly.MOST_EXAMPLES :]:
        if interrupted():
            raise InterruptedCheckError
        x = holdout.batch(index[None])[0]
        fed = batches(model, holdout, index[None])[0] if isinstance(model, Model) else x
        output = model.infer(fed, chunk=1)
        errors.append(anomaly.channel_errors(x, output, model.card.inputs[0].std).mean())
    entry = anomaly.describe_threshold(np.array(errors), margin)
    if entry is not None and holdout.statistics:
        (own,) = holdout.statistics
        entry |= {"mean": own.mean.tolist(), "std": own.std.tolist()}
    return entry


def calibrate_machines(
    model: Model | OrdinaryModel, config: DataConfig, margin: float, interrupted: Callable[[], bool] = bool
) -> dict[str, dict[str, Any]]:
    """Return the ``machines`` entry for a source of readings.

    Raises:
        DataError: the source cannot be read.
        InterruptedCheckError: ``interrupted`` returned true.
    """
    card, entries = model.card, {}
    for name, machine in read_machines(config, card, Skipped()).items():
        entry: dict[str, Any] = {
            "windows": machine.available if card.is_detector else machine.rows,
            "last_label": machine.last_label,
            "stuck_after": machine.stuck_after,
        }
        if card.is_detector:
            entry["anomaly"] = None
        if card.is_detector and len(machine.x) and len(examples := dataset.of_machines([machine], card)):
            _, holdout = dataset.split(examples, holdout=config.holdout, seed=config.seed)
            entry["anomaly"] = calibrate_detector(model, holdout, margin, interrupted)
        entries[name] = entry
    return entries
