"""Check each device's data for wrong labels or a wrong unit before training, as the device itself would."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

from fleetfed.device.training.mistakes import can_find_mistakes, find_mistake
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.example_names import name_examples
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.untrained import is_untrained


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
        with Model(file, card) as model:
            for (device, source), data in zip(sources.items(), parts, strict=True):
                names = partial(name_examples, data, source=source.config.path)
                if not (self._problem or source.config.trusted) and (mistake := find_mistake(model, data, names=names)):
                    self._problem = f"on device {device}, {mistake}"
                yield data
