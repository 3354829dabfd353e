"""Load trained weights back into the original Keras model."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scoring.scores import output_moments
from fleetfed.shared.model.table import read_weights, split_weights

_KERNEL_PART_NAME_PATTERN: Final = re.compile(r"(.+)\[(\d+):(\d+)\]")
"""A large kernel is stored in parts of whole rows. See `builder.layout`."""
_MOVING_STATISTIC_NAMES: Final = ("moving_mean", "moving_variance")
_WRAPPER_NAME: Final = "for_raw_values"


def save_keras(source: str, data: bytes, card: ModelCard, out: Path) -> None:
    """Save a Keras model with a file's weights.

    Args:
        source: the Keras model that the file was built from, specified as for `fleetfed model build`.
        data: the trained file.
        card: the trained file's card.
        out: the path of the ``.keras`` file to write.

    Raises:
        ConfigError: the source cannot be loaded, or is not the model that the file was built from.
    """
    from fleetfed.models.builder import source as sources

    model = sources.load(source)
    load_weights(model, data, card)
    for_raw_values(model, card).save(out)


def for_raw_values(model: Any, card: ModelCard) -> Any:
    """Wrap a Keras model in the standardization that its file has. Return the model itself if there is none."""
    if not _standardizes(card):
        return model
    first = card.inputs[0]
    import keras
    from keras import layers

    inputs = [
        keras.Input(model_input.shape, dtype=model_input.dtype, name=model_input.name) for model_input in card.inputs
    ]
    x = inputs[0] if len(inputs) == 1 else keras.tree.pack_sequence_as(getattr(model, "input", inputs), inputs)
    if card.output.forecasts:
        last = layers.Cropping1D((first.shape[0] - 1, 0))(x)
        y = model(layers.Rescaling([1 / deviation for deviation in first.std])(layers.Subtract()([x, last])))
        last = layers.Flatten()(last) if len(card.output.shape) == 1 else last
        return keras.Model(x, layers.Add()([layers.Rescaling(first.std)(y), last]), name=_WRAPPER_NAME)
    y = model(layers.Normalization(mean=first.mean, variance=np.square(first.std).tolist())(x) if first.std else x)
    if moments := output_moments(first, card.output):
        mean, std = moments
        y = layers.Rescaling(std.tolist(), mean.tolist())(y)
    return keras.Model(x, y, name=_WRAPPER_NAME)


def _standardizes(card: ModelCard) -> bool:
    return bool(card.inputs[0].std or card.output.std)


def load_weights(model: Any, data: bytes, card: ModelCard) -> None:
    """Set a Keras model's weights to a file's. Weights that the fleet did not train keep their values.

    Raises:
        ConfigError: a weight of the file is not in the model, or has another shape there. Or the model is a result of
            `for_raw_values`, and would be standardized twice.
    """
    if model.name == _WRAPPER_NAME and _standardizes(card):
        raise ConfigError(
            "this Keras model is an earlier export, which already standardizes its values. Pass the model that the "
            "run started from, or a new one with its layers"
        )
    variables = dict(zip(_names(model), model.weights, strict=True))
    values = split_weights(read_weights(data, card.table), card.table)
    parts_by_name: dict[str, list[Any]] = {}
    for slot, value in zip(card.tensors, values, strict=True):
        part = _KERNEL_PART_NAME_PATTERN.fullmatch(slot.name)
        parts_by_name.setdefault(part[1] if part else slot.name, []).append(value)
    weights = {name: np.concatenate(parts) for name, parts in parts_by_name.items()}
    # Keras's default layer names contain a process-wide counter, so the same architecture may have other names.
    matches = (
        [variables[name] for name in weights]
        if weights.keys() <= variables.keys()
        else _match_by_position(model, weights)
    )
    pairs = list(zip_longest(weights.items(), matches))
    for (name, weight), variable in pairs:
        if variable is None or weight.shape != (tuple(variable.shape) or (1,)):
            raise ConfigError(
                f"the file has a weight {name} of shape {weight.shape}, but the Keras model has no matching weight; "
                "use the source that the file was built from"
            )
    for (_, weight), variable in pairs:
        variable.assign(weight.reshape(variable.shape))


def _match_by_position(model: Any, names: Iterable[str]) -> list[Any]:
    """Return the variables that correspond to these weights by position; fewer if the architectures differ."""
    remaining = [
        variable for variable in model.weights if variable.trainable or variable.name in _MOVING_STATISTIC_NAMES
    ]
    matches: list[Any] = []
    for name in names:
        kind = name.rpartition("/")[2].partition("~")[0]
        # Frozen batch normalization has statistics that are not in the file.
        while remaining and remaining[0].name != kind and not remaining[0].trainable:
            del remaining[0]
        if not remaining or remaining[0].name != kind:
            return matches
        matches.append(remaining.pop(0))
    return matches[:-1] if any(variable.trainable for variable in remaining) else matches


def _names(model: Any) -> list[str]:
    """Name the weights as the builder does: by path, without the model's name, and with ``~n`` on duplicates."""
    occurrences = Counter[str]()
    names = []
    for variable in model.weights:
        path = variable.path.removeprefix(f"{model.name}/")[:150]
        occurrences[path] += 1
        names.append(path if occurrences[path] == 1 else f"{path}~{occurrences[path]}")
    return names
