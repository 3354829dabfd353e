"""Turn Flower's initial parameters into a model, and its clients into simulated devices."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.flower import FlowerTrainer, numpy_client
from fleetfed.models.builder.tensors import build_from_tensors
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.array_list import name_arrays
from fleetfed.shared.model.card import Task


def from_flower(initial: Any, *, classes: int = 0, name: str = "flower") -> Run:
    """Return the initial model of Flower clients as an untrained run, for `simulate`, `Run.save` or `Fleet.publish`.

    Args:
        initial: A list of NumPy arrays of any shape, or a ``NumPyClient`` whose ``get_parameters`` returns one.
            Floating-point arrays are aggregated as float32. All others keep their initial values.
            With Keras, pass ``model.weights``. Their names identify the statistics of batch normalization.
        classes: The number of classes, if the clients' ``evaluate`` reports an ``accuracy`` from 0 to 1. By default,
            the model's metric is the loss.
        name: The model's name.

    Raises:
        ConfigError: There are no weights, a value is not finite, or the model is too large.
    """
    client = numpy_client(initial)
    arrays = initial if client is None else client.get_parameters({})
    if not isinstance(arrays, list | tuple) or not arrays:
        found = type(initial).__name__ + (
            "" if client is None else ", whose get_parameters() returns no list of arrays"
        )
        raise ConfigError(f"expected the initial parameters, got {found}. Pass them as a list of NumPy arrays")
    named = name_arrays([np.array(each, order="C") for each in arrays], _named_variances(arrays))
    constants = {key: each for key, each in named.items() if each.dtype.kind != "f" or not each.size}
    file, card = build_from_tensors(named, name=name, classes=classes, constants=constants)
    output = card.output if classes else replace(card.output, task=Task.CUSTOM)
    return Run(model=file, card=replace(card, builder="Flower", outputs=(output,), always_live=bool(card.statistics)))


def _named_variances(arrays: Sequence[Any]) -> list[int] | None:
    """Return the indices of the moving variances among Keras's variables; None for arrays without names."""
    names = [getattr(each, "name", None) for each in arrays]
    if not all(names):
        return None
    return [index for index, name in enumerate(names) if "moving_variance" in str(name)]


def trainer_for(data: Mapping[str, Any]) -> partial[FlowerTrainer] | None:
    """Return the argument ``trainer`` of `simulate` if the devices' data are Flower clients; else None.

    Raises:
        ConfigError: Only some of them are.
    """
    if not any(isinstance(each, FlowerTrainer) or numpy_client(each) is not None for each in data.values()):
        return None
    trainers = {name: each if isinstance(each, FlowerTrainer) else FlowerTrainer(each) for name, each in data.items()}
    return partial(_select, trainers)


def _select(trainers: Mapping[str, FlowerTrainer], device: str, data: TrainingData) -> FlowerTrainer:
    return trainers[device]
