"""Plan and count the steps of one training."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np

from fleetfed.shared.data.dataset import Indices
from fleetfed.shared.wire.messages import Training


@dataclass(slots=True)
class Steps:
    """A training in progress. Steps beyond its epochs repeat examples, and are not in its reports.

    Attributes:
        sample: the indices of the examples to train on.
        batch: the number of these in one step.
        epochs: the plan's number of passes.
        planned: the number of batches to train.
        count: the number of batches trained so far.
        seen: the number of examples trained on so far, within the epochs.
        loss_sum: the total loss over these examples.
    """

    sample: Indices
    batch: int
    epochs: int
    planned: int
    count: int = 0
    seen: int = 0
    loss_sum: float = 0.0

    @classmethod
    def plan(cls, training: Training, examples: int, batch: int, rng: np.random.Generator) -> Steps:
        """Choose among a device's examples, and return the initial counts."""
        if 0 < training.samples < examples:
            sample = rng.choice(examples, training.samples, replace=False)
        else:
            sample = np.arange(examples, dtype=np.int32)
        steps = max(training.epochs * math.ceil(len(sample) / batch), training.min_steps)
        return cls(sample, batch, training.epochs, min(steps, training.max_steps or steps))

    @property
    def distinct_examples(self) -> int:
        """The number of different examples in the planned steps."""
        return min(len(self.sample), self.planned * self.batch)

    @property
    def examples(self) -> int:
        """The number of examples in the planned steps, with repetitions. The batches have room for this many."""
        room = self.planned * self.batch
        return room if self._repeats else min(room, self.epochs * len(self.sample))

    @property
    def _repeats(self) -> bool:
        return self.planned > self.epochs * math.ceil(len(self.sample) / self.batch)

    def batches(self, rng: np.random.Generator) -> Iterator[Indices]:
        """Yield the examples of each planned step. An epoch ends with a short batch, unless the examples repeat."""
        orders: Iterable[Indices] = (rng.permutation(self.sample) for _ in range(self.epochs))
        if self._repeats:
            passes = math.ceil(self.examples / len(self.sample))
            orders = [np.concatenate([rng.permutation(self.sample) for _ in range(passes)])]
        batches = (order[at : at + self.batch] for order in orders for at in range(0, len(order), self.batch))
        return itertools.islice(batches, self.planned)

    def add(self, loss: float, examples: int) -> None:
        """Count a step on so many examples."""
        self.count += 1
        within_epochs = min(examples, self.epochs * len(self.sample) - self.seen)
        self.seen += within_epochs
        self.loss_sum += loss * within_epochs
