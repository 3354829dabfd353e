"""`federated_learning`: a FLoX-style entry point (Kotsehub et al. 2022) for simulated and running fleets."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.sdk.data.sources import Data, FleetData, by_device
from fleetfed.sdk.fleet import Fleet
from fleetfed.sdk.run import Run
from fleetfed.sdk.settings import rounds_table
from fleetfed.sdk.simulation.rounds import Combine
from fleetfed.sdk.simulation.simulate import simulate
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import Command

PerDevice = int | Sequence[int] | None


def federated_learning(
    model: Any = None,
    *,
    devices: FleetData | None = None,
    fleet: Fleet | str | Path | None = None,
    loops: int = 1,
    epochs: PerDevice = None,
    num_samples: PerDevice = None,
    validation: Data | None = None,
    processing: Callable[[Any, Any], tuple[Any, Any]] | None = None,
    aggregation: Combine | None = None,
    **others: Any,
) -> Run:
    """Train a model on simulated ``devices`` with `simulate`, or on a running ``fleet`` with `Fleet.fit`.

    Args:
        model: The model, in any form that `simulate` accepts. A running fleet publishes it as its next version. If
            omitted, the fleet continues from its current model.
        devices: The data of each simulated device, with the shapes and dtypes that `simulate` takes.
        fleet: A `Fleet`, or the path of its ``operator.toml``.
        loops: The number of rounds.
        epochs: The number of local epochs per round. A simulation also accepts a list with one value per device.
        num_samples: The maximum number of examples to train on per round. A simulation also accepts a list with one
            value per device.
        validation: The examples on which every version is evaluated, like one device's data. Simulation only.
        processing: A preprocessing function for the ``(x, y)`` arrays of each device and of the validation set.
            It gets them unchanged, and returns a pair that `simulate` takes. Simulation only.
        aggregation: A custom aggregation function, passed to `simulate` as ``combine``. Simulation only.
        **others: Additional arguments for `simulate` or `Fleet.fit`, such as ``interval``.

    Returns:
        The trained model and its history.

    Raises:
        ConfigError: An argument is invalid, or a simulation-only argument was passed with ``fleet``.

    Examples:
        The directory ``data`` has a file of digits for each of three devices.

        >>> from fleetfed import federated_learning
        >>> run = federated_learning("digits", devices="data", loops=2, epochs=2, num_samples=50, progress=False)
        >>> [row["examples"] for row in run.history]
        [300, 300]
    """
    work = {name: value for name, value in (("epochs", epochs), ("samples", num_samples)) if value is not None}
    lists: dict[str, Any] = {name: work.pop(name) for name in list(work) if np.ndim(work[name])}
    settings: dict[str, Any] = others | work
    if fleet is not None and devices is None:
        for value, remedy in (
            (lists or None, "per-device `epochs` or `num_samples`. Label the devices, and use training_for"),
            (validation, "a validation set. Set [validation] in coordinator.toml"),
            (processing, "`processing`, because devices never run remote code. Set data.processing in device.toml"),
            (
                aggregation,
                "`aggregation`, because the coordinator sees only sums. Set optimizer.factory in coordinator.toml",
            ),
        ):
            if value is not None:
                raise ConfigError(f"a running fleet does not accept {remedy}")
        running = fleet if isinstance(fleet, Fleet) else Fleet(fleet)
        if model is not None:
            # Check the settings first, so that an invalid one is reported before the fleet's model is replaced.
            table = rounds_table(
                loops, {name: setting for name, setting in settings.items() if name not in ("stop", "progress")}
            )
            running.request(Command.ROUND_CHECK, **table)
            running.publish(model)
        return running.fit(loops, **settings)
    if fleet is not None or devices is None:
        raise ConfigError("pass either `devices` (for a simulation) or `fleet` (for a running fleet)")
    if processing is not None and "validation_data" in others:
        raise ConfigError("`validation_data` would not get the `processing`. Pass it as `validation`")
    data = by_device(devices)
    if processing is not None:
        data = {name: _process(device_data, processing) for name, device_data in data.items()}
        validation = None if validation is None else _process(validation, processing)
    classes = _per_device_settings(list(data), lists) if lists else {}
    return simulate(model, data, loops, validation=validation, combine=aggregation, **classes, **settings)


def _process(data: Data, processing: Callable[[Any, Any], tuple[Any, Any]]) -> Data:
    if not isinstance(data, tuple):
        raise ConfigError(
            '`processing` requires (x, y) arrays. For a file, pass {"path": …, "processing": "module:name"}'
        )
    return processing(*data)


def _per_device_settings(devices: Sequence[str], lists: Mapping[str, Sequence[int]]) -> dict[str, Any]:
    """Return the ``device_labels`` and ``training_for`` that give each device its own epochs and samples."""
    if any(len(values) != len(devices) for values in lists.values()):
        raise ConfigError(
            f"if `epochs` or `num_samples` is a list, it must have one value per device ({len(devices)} in total)"
        )
    rows = list(zip(*lists.values(), strict=True))
    labels = {row: {"work": str(number)} for number, row in enumerate(dict.fromkeys(rows))}
    return {
        "device_labels": {device: labels[row] for device, row in zip(devices, rows, strict=True)},
        "training_for": [{"labels": label, **dict(zip(lists, row, strict=True))} for row, label in labels.items()],
    }
