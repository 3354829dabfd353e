"""Evaluate exported files on examples to verify the conversion."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Final

import numpy as np

from fleetfed.models.export.graph import interpreter_of
from fleetfed.models.export.standardization import restore, standardize
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.ordinary.application import dequantize, quantize
from fleetfed.shared.model.scoring.detection_scores import Matches, match, measure_matches
from fleetfed.shared.model.scoring.scores import score_examples
from fleetfed.shared.wire.metric import AP50_KEY, Metric, Score

_MAX_SCORED_EXAMPLES: Final = 2000


class Comparison:
    """Evaluates several files on the same examples.

    Args:
        path: typical examples, in any form that devices read.
        card: the trained model's card.

    Attributes:
        examples: the number of examples that are scored.
        notes: remarks on skipped or suspicious examples.

    Raises:
        ConfigError: the examples cannot be read, or do not fit the model.
    """

    def __init__(self, config: DataConfig, card: ModelCard) -> None:
        data = dataset.declared_part(dataset.load(config, card), held_out=True)
        rows = np.random.default_rng(0).permutation(len(data))[:_MAX_SCORED_EXAMPLES]
        self._data = data.take(rows)
        self._card = card
        self.examples = len(rows)
        self.notes = data.notes
        self._reference_outputs: Array | None = None

    @cached_property
    def x(self) -> Array:
        """The scored examples, as `Dataset.batch` returns them."""
        return self._data.batch(np.arange(len(self._data)))[0]

    def measure(self, run: Callable[[Iterable[Array]], Iterable[Array]]) -> dict[str, float]:
        """Return a model's scores by name, the main one first. ``run`` yields its outputs for each batch."""
        data = self._data
        objects = self._card.objects
        if objects is None:
            (outputs,) = run([self.x])
            score = self.score_outputs(outputs)
            return {score.metric: score.value}
        # Run one picture at a time, because each picture's candidate boxes take megabytes.
        batches = (data.batch(np.array([row]))[0] for row in range(len(data)))
        pictures: list[Matches] = []
        for outputs, target in zip(run(batches), data.y, strict=True):
            pictures += match(outputs, target[None], objects)
        scores = measure_matches(pictures, objects).values
        if AP50_KEY not in scores:
            raise ConfigError("cannot score the object detector: no label has a trained class. Add such pictures")
        return scores

    def score(self, file: bytes, *, standardized: bool = False) -> Score:
        """Return the accuracy or the error of the main output.

        Exported files cannot compute a custom loss. For such a model, the error is the distance from the outputs of the
        first file that was scored. Set ``standardized`` for a file from `make_integer_file`: its inputs are then
        standardized, and its outputs converted back to raw units.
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
            mean = float(score_examples(card, outputs, self.x, self._data.y).mean())
            return Score(Metric.for_classes(card.classes), mean, in_percent=card.has_error_in_percent)
        self._reference_outputs = main if self._reference_outputs is None else self._reference_outputs
        return Score(Metric.ERROR, float(np.abs(main - self._reference_outputs).mean()))


def predict(file: bytes, x: Array) -> Array:
    """Run a float32 or integer file's ``infer`` signature. Return the outputs as `Model.infer` does.

    Args:
        file: the .tflite.
        x: examples as `Dataset.batch` gives them; they are fed one at a time, as an application does.
    """
    runner = interpreter_of(file).get_signature_runner("infer")
    inputs = runner.get_input_details()
    details = runner.get_output_details()
    results = []
    for example in x:
        parts = {name: example if x.dtype.names is None else example[name] for name in inputs}
        feeds = {name: quantize(part, inputs[name])[None] for name, part in parts.items()}
        results.append(runner(**feeds))
    outputs = {
        name: dequantize(np.concatenate([result[name] for result in results]), details[name]) for name in details
    }
    return join(outputs) if len(outputs) > 1 else next(iter(outputs.values()))
