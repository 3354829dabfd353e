"""Turn Flower's initial parameters into a model, and its clients into simulated devices."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.flower import FlowerTrainer, is_client_app, numpy_client
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.array_list import LABELS_METADATA_KEY, name_arrays, positions
from fleetfed.shared.model.card import Task


def from_flower(initial: Any, *, classes: int = 0, name: str = "flower") -> Run:
    """Return the initial model of Flower clients as an untrained run, for `simulate`, `Run.save` or `Fleet.publish`.

    Args:
        initial: An ``ArrayRecord``, a list of NumPy arrays of any shape, or a ``NumPyClient`` whose ``get_parameters``
            returns such a list. Floating-point arrays are aggregated as float32. All others keep their initial values.
            An ``ArrayRecord``'s arrays keep their names, by which FleetFed recognizes batch normalization statistics.
            With Keras, pass ``model.weights`` for the same effect.
        classes: The number of classes, if the clients' ``evaluate`` reports an ``accuracy`` from 0 to 1. By default,
            the model's metric is the loss.
        name: The model's name.

    Raises:
        ConfigError: There are no weights, a value is not finite, or the model is too large.

    Examples:
        >>> import fleetfed
        >>> import numpy as np
        >>> start = fleetfed.from_flower([np.zeros((64, 10)), np.zeros(10)], classes=10)
        >>> [array.shape for array in start.to_flower()]
        [(64, 10), (10,)]
    """
    initial_arrays = _initial_arrays(initial)
    arrays = [
        np.array(array.numpy() if hasattr(array, "numpy") else array, order="C") for array in initial_arrays.values()
    ]
    named = name_arrays(arrays, _named_variances(list(initial_arrays.values())))
    metadata = None
    if list(initial_arrays) != positions(len(initial_arrays)):
        metadata = (LABELS_METADATA_KEY, dict(zip(named, initial_arrays, strict=True)))
        named = dict(zip(initial_arrays, arrays, strict=True))
    constants = {key: array for key, array in named.items() if array.dtype.kind != "f" or not array.size}
    file, card = build_from_tensors(named, name=name, classes=classes, constants=constants, metadata=metadata)
    output = card.output if classes else replace(card.output, task=Task.CUSTOM)
    return Run(model=file, card=replace(card, builder="Flower", outputs=(output,), always_live=bool(card.statistics)))


def _initial_arrays(initial: Any) -> Mapping[str, Any]:
    """Return the arrays under their keys in an ``ArrayRecord``."""
    description = type(initial).__name__
    if (client := numpy_client(initial)) is not None:
        initial = client.get_parameters({})
        description += ", whose get_parameters() returns no list of arrays"
    if isinstance(initial, list | tuple):
        initial = dict(zip(positions(len(initial)), initial, strict=True))
    if not isinstance(initial, Mapping) or not initial:
        raise ConfigError(
            f"expected the initial parameters, got {description}. Pass them as a list of NumPy arrays, or as the "
            "ArrayRecord that your ServerApp uses for initial_arrays"
        )
    return initial


def _named_variances(arrays: Sequence[Any]) -> list[int] | None:
    """Return the indices of the moving variances among Keras's variables; None for arrays without names."""
    names = [getattr(array, "name", None) for array in arrays]
    if not all(names):
        return None
    return [index for index, name in enumerate(names) if "moving_variance" in str(name)]


def trainer_for(data: Mapping[str, Any]) -> partial[FlowerTrainer] | None:
    """Return the argument ``trainer`` of `simulate` if the devices' data are Flower clients; else None.

    Raises:
        ConfigError: Some entries of ``data`` are Flower clients, and others are not.
    """
    if not any(map(_is_client, data.values())):
        return None
    trainers = {}
    for position, (name, client) in enumerate(data.items()):
        trainer = client if isinstance(client, FlowerTrainer) else FlowerTrainer(client)
        trainers[name] = trainer.for_partition(position, len(data))
    return partial(_select, trainers)


def _is_client(entry: Any) -> bool:
    return isinstance(entry, FlowerTrainer) or is_client_app(entry) or numpy_client(entry) is not None


def _select(trainers: Mapping[str, FlowerTrainer], device: str, data: TrainingData) -> FlowerTrainer:
    return trainers[device]
