"""Parse a model's first weights once for all simulated devices. A real device frees them before it trains."""

from __future__ import annotations

from typing import Final

from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Floats, TrainingTask
from fleetfed.shared.model.card import ModelCard

_latest: Final[list[tuple[ModelCard, Floats]]] = []


class SharedTeacherTrainer(TfliteTrainer):
    """The built-in trainer, with the first weights of this process's latest card. A card has a hash of them."""

    def _read_teacher(self, task: TrainingTask) -> Floats:
        for card, weights in _latest[:1]:
            if card == task.card:
                return weights
        weights = super()._read_teacher(task)
        _latest[:] = [(task.card, weights)]
        return weights
