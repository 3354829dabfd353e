"""Mix the model file's rehearsal examples into every training batch.

They fill half of each batch, so their share does not shrink as a device's own data grows.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import numpy as np

from fleetfed.device.training.trainer import TrainingTask
from fleetfed.shared.data.features import FeatureCache
from fleetfed.shared.data.rehearsal import read_rehearsal
from fleetfed.shared.model.arrays import Array, join
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT, ORIGINAL_LOGITS_INPUT
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.tensors import map_file


def local_batch_size(card: ModelCard) -> int:
    """Return how many of the device's own examples are in one training step."""
    return card.batch // 2 if card.rehearsal else card.batch


class Rehearser:
    """The rehearsal of one training.

    Args:
        task: the training task. Its card must have a ``rehearsal``.
        cache: keeps the outputs of a frozen base for the rehearsal examples, from round to round.

    Raises:
        ConfigError: the examples do not fit the model.
    """

    def __init__(self, task: TrainingTask, cache: FeatureCache) -> None:
        self._examples, _ = read_rehearsal(map_file(task.model), task.card)
        cache.reset()
        self._batches = cache.batches(self._examples, task.card)
        self._order = _epochs(len(self._examples), task.rng)

    def mix(self, model: Model, x: Array, y: Array, w: Array | None) -> tuple[Array, Array, Array | None]:
        """Return the device's own examples, targets and weights, padded to a full batch with rehearsal examples."""
        count = model.card.batch - len(y)
        indices = np.fromiter(itertools.islice(self._order, count), np.intp)
        old_x, logits = self._batches(model, self._examples, indices)
        targets = {
            model.card.output.name: np.concatenate([y, np.zeros((count, *y.shape[1:]), y.dtype)]),
            ORIGINAL_LOGITS_INPUT: np.concatenate([np.zeros((len(y), *logits.shape[1:]), np.float32), logits]),
            IS_REHEARSED_INPUT: np.arange(model.card.batch) >= len(y),
        }
        if w is not None:
            w = np.concatenate([w, np.ones((count, *w.shape[1:]), w.dtype)])
        return np.concatenate([model.after_base(x), old_x]), join(targets), w


def _epochs(examples: int, rng: np.random.Generator) -> Iterator[int]:
    while True:
        yield from rng.permutation(examples).tolist()
