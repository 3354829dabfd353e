"""The training setting ``class_weight``: weigh each example, or each of its steps, by its class."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.card import ModelCard, Task, weight_feeds
from fleetfed.shared.model.runtime.feeds import weights_of
from fleetfed.shared.model.scoring.scores import counted_mask

Setting = str | Mapping[str, float] | None
"""``balanced``, weights by class name or index, or None."""


def class_weights(setting: Setting, card: ModelCard, data: Dataset | None = None) -> NDArray[np.float32] | None:
    """Return the weight of each class of the main output, shape (classes,); None without a setting.

    Args:
        setting: the value of ``class_weight``. A class that it does not name has the weight 1.
        card: the model's card.
        data: the examples from which ``balanced`` computes its weights, as scikit-learn does. With None, the setting is
            only validated.

    Raises:
        ConfigError: the model has no classes that can be weighted, or lacks a class that the setting names.
    """
    if setting is None:
        return None
    output = card.output
    if output.task is not Task.CLASSIFICATION or output.steps != output.target_shape:
        if output.task is Task.CLASSIFICATION:
            problem = "a loss that combines many labels"
        else:
            problem = f"the objective {output.task}"
        raise ConfigError(
            f"training.class_weight needs one class for each value of the loss, but model {card.name} has {problem}. "
            "Remove the setting, or put sample weights into the data"
        )
    weights = np.ones(output.classes, dtype=np.float32)
    if isinstance(setting, Mapping):
        targets = Targets(card, output)
        for label, weight in setting.items():
            try:
                number = targets.number(label, remedy="correct it, or remove its weight")
                weights[int(number)] = weight
            except ValueError as error:
                raise ConfigError(f"training.class_weight: {error}") from error
    elif data is not None:
        counts = _count_classes(card, data)
        weights[counts > 0] = counts.sum() / (np.count_nonzero(counts) * counts[counts > 0])
    return weights


def _count_classes(card: ModelCard, data: Dataset) -> NDArray[np.int64]:
    counts = np.zeros(card.classes, dtype=np.int64)
    for start in range(0, len(data), card.batch):
        x, y = data.batch(np.arange(start, min(start + card.batch, len(data))))
        labels = part_of(y, card.output.name)
        counts += np.bincount(labels[counted_mask(card, card.output, x, labels)], minlength=card.classes)
    return counts


def apply_class_weights(
    card: ModelCard, y: Array, w: Array | None, by_class: NDArray[np.float32] | None
) -> Array | None:
    """Return the sample weights ``w`` of a batch with the targets ``y``, times what `class_weights` returned."""
    if by_class is None:
        return w
    main = card.output
    outputs = (main, *weight_feeds(card.outputs).values())
    parts = {output.name: weights_of(output, w, len(y)) for output in outputs}
    # An ignored label may be out of range. Its weight has no effect, so clamping the index is safe.
    parts[main.name] *= by_class.take(part_of(y, main.name), mode="clip")
    return join(parts) if len(parts) > 1 else parts[main.name]
