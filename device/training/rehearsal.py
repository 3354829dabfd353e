"""Mix the model file's rehearsal examples into every training batch, or else blends of the device's own examples.

They fill a fixed part of each batch, so their share does not shrink as a device's own data grows.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final

import numpy as np

from fleetfed.device.training.blends import Blender
from fleetfed.device.training.pace import Pace
from fleetfed.device.training.trainer import TrainingTask
from fleetfed.shared.model.arrays import Array, join
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT, ORIGINAL_LOGITS_INPUT
from fleetfed.shared.model.recipe import recipe_of
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.tensors import map_file
from fleetfed.shared.training.features import FeatureCache
from fleetfed.shared.training.rehearsal import read_rehearsal


def rehearses_blends(task: TrainingTask) -> bool:
    """Return whether this training has blends. They would distort the statistics that batch normalization learns."""
    return task.card.blends is not None and not (task.training.live_statistics and task.card.statistics)


def measures_rate(task: TrainingTask) -> bool:
    """Return whether this training has a `Pace`."""
    return bool(task.training.pace) and rehearses_blends(task) and recipe_of(task.card).measures_rate


def local_batch_size(task: TrainingTask) -> int:
    """Return how many of the device's own examples are in one training step."""
    batch = task.card.batch
    if task.card.rehearsal or measures_rate(task):
        return batch // 2
    return batch - max(batch // 3, 1) if rehearses_blends(task) else batch


class Rehearser:
    """The rehearsal of one training.

    Args:
        task: the training task. Its card must have a ``rehearsal``.
        cache: keeps the outputs of a frozen base for the rehearsal examples, from round to round.

    Raises:
        ConfigError: the examples do not fit the model.
    """

    weight: Final = 1.0
    """The sample weight of a rehearsed example."""

    def __init__(self, task: TrainingTask, cache: FeatureCache) -> None:
        self._examples, _ = read_rehearsal(map_file(task.model), task.card)
        cache.reset()
        self._batches = cache.batches(self._examples, task.card)
        self._order = _epochs(len(self._examples), task.rng)

    def draw(self, model: Model, count: int) -> tuple[Array, Array]:
        """Return the next examples, and the original's answers."""
        return self._batches(model, self._examples, np.fromiter(itertools.islice(self._order, count), np.intp))


def mix(
    source: Rehearser | Blender, model: Model, x: Array, y: Array, w: Array | None, pace: Pace | None = None
) -> tuple[Array, Array, Array]:
    """Return the device's own examples, targets and weights, padded to a full batch with rehearsed examples."""
    count = model.card.batch - len(y)
    old_x, logits = source.draw(model, count)
    # The targets of rehearsed examples are unused, but an ignored class would mask their loss.
    unused = np.full((count, *y.shape[1:]), model.card.output.ignore_class == 0, y.dtype)
    offsets = np.full((len(y), *logits.shape[1:]), pace.offsets if pace else 0.0, np.float32)
    targets = {
        model.card.output.name: np.concatenate([y, unused]),
        ORIGINAL_LOGITS_INPUT: np.concatenate([offsets, logits]),
        IS_REHEARSED_INPUT: np.arange(model.card.batch) >= len(y),
    }
    if w is None:
        w = np.ones(len(y), np.float32)
    weights = pace.blend_weights(logits) if pace else source.weight
    w = np.concatenate([w, np.full((count, *w.shape[1:]), weights, w.dtype)])
    return np.concatenate([model.after_base(x), old_x]), join(targets), w


def _epochs(examples: int, rng: np.random.Generator) -> Iterator[int]:
    while True:
        yield from rng.permutation(examples).tolist()
