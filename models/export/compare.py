"""Evaluate exported files on examples to verify the conversion."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.models.export.graph import interpreter_of
from fleetfed.models.export.standardization import restore, standardize
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.ordinary import quantized, real_values
from fleetfed.shared.model.scores import score_examples
from fleetfed.shared.wire.metric import Metric, Score

_MOST_EXAMPLES: Final = 2000


class Comparison:
    """Evaluates several files on the same examples.

    Args:
        path: typical examples, in any form that devices read.
        card: the trained model's card.

    Attributes:
        x: the examples that are used, as `Dataset.batch` gives them.

    Raises:
        ConfigError: the examples cannot be read, or do not fit the model.
    """

    def __init__(self, path: Path, card: ModelCard) -> None:
        data = dataset.load(DataConfig(path=path), card)
        chosen = np.random.default_rng(0).permutation(len(data))[:_MOST_EXAMPLES]
        self.x, self._y = data.batch(chosen)
        self._card = card
        self._first: Array | None = None

    def score(self, file: bytes, *, standardized: bool = False) -> Score:
        """Return the accuracy or the error of the main output.

        Exported files cannot compute a custom loss. For such a model, the error is the distance from the outputs of the
        first file that was scored. Set ``standardized`` for a file from `make_integer_file`. Outputs are scaled back.
        """
        card = self._card
        outputs = predict(file, standardize(self.x, card) if standardized else self.x)
        if standardized:
            main = part_of(outputs, card.output.name)
            main[...] = restore(main, self.x, card)
        return self.score_outputs(outputs)

    def score_outputs(self, outputs: Array) -> Score:
        """Like `score`, for the outputs that a file has returned for `x`."""
        card = self._card
        main = part_of(outputs, card.output.name)
        if card.task not in (Task.CUSTOM, Task.NONE):
            mean = float(score_examples(card, outputs, self.x, self._y).mean())
            return Score(Metric.for_classes(card.classes), mean, in_percent=card.has_error_in_percent)
        self._first = main if self._first is None else self._first
        return Score(Metric.ERROR, float(np.abs(main - self._first).mean()))


def predict(file: bytes, x: Array) -> Array:
    """Outputs of a file with the signature ``infer``, of float32 or of integers, as `Model.infer` returns them.

    Args:
        file: the .tflite.
        x: examples as `Dataset.batch` gives them; they are fed one at a time, as an application does.
    """
    runner = interpreter_of(file).get_signature_runner("infer")
    inputs = runner.get_input_details()
    details, results = runner.get_output_details(), []
    for example in x:
        parts = {name: example if x.dtype.names is None else example[name] for name in inputs}
        fed = {name: quantized(part, inputs[name])[None] for name, part in parts.items()}
        results.append(runner(**fed))
    outputs = {name: real_values(np.concatenate([each[name] for each in results]), details[name]) for name in details}
    return join(outputs) if len(outputs) > 1 else next(iter(outputs.values()))
