"""Score an imported model with each common pixel range, to detect a wrong range in its card.

The card's range may come from the file's quantization. That shows how the file was calibrated, which may differ from
what its application feeds it.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.chance import is_near_chance
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.pixels import COMMON_PIXEL_RANGES, ask_for_range
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.detection_scores import match, measure_matches
from fleetfed.shared.model.scoring.scores import answers_of
from fleetfed.shared.wire.metric import AP50_KEY

_MIN_PICTURES: Final = 10
_MAX_PICTURES: Final = 100
_MIN_ACCURACY_OR_AP50_GAIN: Final = 0.1
_MIN_GAIN_IN_STANDARD_ERRORS: Final = 2.5
"""The required gain in standard errors. With four competing ranges, 2 would be reached by chance too often."""


class PixelTrial:
    """Collects labeled pictures for a classifier or an object detector, and compares the ranges on them."""

    def __init__(self, model: Model | OrdinaryModel) -> None:
        self._model = model
        self._card = model.card
        self._examples: list[tuple[Array, Array]] = []

    def add(self, data: Dataset, index: int) -> None:
        """Keep an example for the trial, if the model is imported and the example is a picture with raw byte values."""
        if self._card.is_imported and len(self._card.inputs) == 1 and data.pixels:
            example = data.take(np.array([index]))
            self._examples.append((example.x, part_of(example.y, self._card.output.name)))

    def find_problem(self) -> str:
        """Return which usual range is clearly better than the model's range, with the remedy; or an empty string."""
        model_input = self._card.inputs[0]
        current = model_input.pixel_rule
        if current is None or len(self._examples) < _MIN_PICTURES:
            return ""
        examples = self._examples[:: math.ceil(len(self._examples) / _MAX_PICTURES)]
        targets = np.concatenate([target for _, target in examples])
        weights = self._weights(targets)
        if weights is None:
            return ""
        scores = {
            pixels: np.array([self._score(pixels.apply(x, model_input.shape), y) for x, y in examples])
            for pixels in dict.fromkeys((current, *COMMON_PIXEL_RANGES))
            if pixels == current
            or (pixels.fits(model_input.shape) and not pixels.is_clipped_by(model_input.quantized_range))
        }
        best = max(scores, key=lambda pixels: float(weights @ scores[pixels]))
        gains = scores[best] - scores[current]
        gain = weights @ gains
        standard_error = float(np.linalg.norm(weights * (gains - gain)))
        if gain <= max(_MIN_ACCURACY_OR_AP50_GAIN, _MIN_GAIN_IN_STANDARD_ERRORS * standard_error):
            return ""
        if not self._card.objects and is_near_chance(float(weights @ scores[best]), 1 / len(np.unique(targets))):
            return ""
        metric = "mean AP50 per picture" if self._card.objects else "balanced accuracy"
        return (
            f"the pixel range of model {self._card.name} may be wrong. On {len(examples)} of your "
            f"pictures, its {metric} is {weights @ scores[current]:.2f} with {current}, "
            f"but {weights @ scores[best]:.2f} with "
            f"{best} ({COMMON_PIXEL_RANGES[best]}). {ask_for_range(model_input.shape)}. Start from the original file"
        )

    def _weights(self, targets: Array) -> Array | None:
        """Return each picture's weight in the mean score, or None if these labels cannot tell the ranges apart."""
        if self._card.objects:
            return np.full(len(targets), 1 / len(targets))
        # Weight all classes equally: a wrong range tends to give a constant answer, which a frequent class would favor.
        _, classes, counts = np.unique(targets, return_inverse=True, return_counts=True)
        return 1 / (len(counts) * counts[classes]) if len(counts) > 1 else None

    def _score(self, x: Array, y: Array) -> float:
        outputs = part_of(self._model.infer(x), self._card.output.name)
        if objects := self._card.objects:
            return measure_matches(match(outputs, y, objects), objects).values.get(AP50_KEY, 0.0)
        return float(answers_of(self._card.output, outputs)[0] == y[0])
