"""Check each device's data for mistakes before training, as it would itself, and then pooled."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import numpy as np

from fleetfed.device.training.mistakes import Mistake, can_find_mistakes, find_mistake
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.data.dataset import Dataset, Indices
from fleetfed.shared.data.example_names import name_examples
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.untrained import is_untrained

_MAX_POOLED_EXAMPLES: Final = 512
_MAX_POOLED_VALUES: Final = 1 << 23
"""32 MiB, or 56 pictures of 224 x 224 pixels."""


class MistakeTrial:
    """Checks the devices' data while it is being read for a preview, so that it is read only once.

    Args:
        file, card: the first model. Nothing is checked unless it is trained.
        sources: each device's source.
        parts: reads each device's data, in the same order.

    Attributes:
        parts: yields the same data, and checks it on the way.
    """

    def __init__(
        self, file: bytes, card: ModelCard, sources: Mapping[str, DataSource], parts: Iterator[Dataset]
    ) -> None:
        self._applies = bool(card.signatures) and can_find_mistakes(card) and not is_untrained(file, card)
        self._problem = ""
        self.parts = self._check(file, card, sources, parts) if self._applies else parts

    def find_problem(self) -> str:
        """Read the remaining data if necessary. Return the first mistake and its correction, or an empty string."""
        while self._applies and not self._problem and next(self.parts, None) is not None:
            pass
        return self._problem

    def _check(
        self, file: bytes, card: ModelCard, sources: Mapping[str, DataSource], parts: Iterator[Dataset]
    ) -> Iterator[Dataset]:
        pool = _Pool(card, len(sources))
        with Model(file, card) as model:
            for (device, source), data in zip(sources.items(), parts, strict=True):
                if not (self._problem or source.config.trusted):
                    names = partial(name_examples, data, source=source.config.path)
                    if mistake := find_mistake(model, data, names=names):
                        self._problem = f"on device {device}, {mistake}"
                    pool.add(device, data, names)
                yield data
            if not self._problem and (mistake := pool.find_mistake(model)):
                self._problem = f"on all devices together, {mistake}"


class _Pool:
    """An equal sample of each device's examples. One device may have too few, or too few classes, to show a mistake."""

    def __init__(self, card: ModelCard, devices: int) -> None:
        example_values = sum(math.prod(model_input.shape) for model_input in card.inputs)
        self._capacity = min(_MAX_POOLED_EXAMPLES, math.ceil(_MAX_POOLED_VALUES / example_values))
        self._per_device = math.ceil(self._capacity / max(devices, 1))
        self._batches: list[tuple[Array, Array]] = []
        self._names: list[str] = []
        self._scales: tuple[float, ...] = ()
        self._columns: tuple[str, ...] = ()
        self._has_pictures = False

    def add(self, device: str, data: Dataset, names: Callable[[Indices], Sequence[str]]) -> None:
        if len(self._names) >= self._capacity:
            return
        rows = np.random.default_rng(0).permutation(len(data))[: self._per_device]
        self._batches.append(data.batch(rows))
        self._names += (f"{name} on device {device}" for name in names(rows))
        # A batch is scaled already. A scale of 0 keeps integers.
        self._scales = tuple(1.0 if scale else 0.0 for scale in data.scales)
        self._columns = data.columns
        self._has_pictures |= bool(data.pixels)

    def find_mistake(self, model: Model) -> Mistake | None:
        if len(self._batches) < 2:
            return None
        inputs = np.concatenate([x for x, _ in self._batches])
        targets = np.concatenate([y for _, y in self._batches])
        data = Dataset(inputs, targets, self._scales, columns=self._columns)
        return find_mistake(
            model, data, names=lambda rows: [self._names[row] for row in rows], has_unit=not self._has_pictures
        )
