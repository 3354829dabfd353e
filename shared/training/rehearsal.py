"""Read the examples that an import has put into a model file, and measure a version's agreement on them.

A fleet that sees only some classes makes a model forget the others. Mixing old examples into every batch prevents most
of that (Buzzega et al. 2020, "Dark Experience for General Continual Learning").
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.fitting import inputs
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.detections import agreement
from fleetfed.shared.model.scoring.scores import answers_of, score_examples
from fleetfed.shared.wire.metric import AGREEMENT_KEY

_MIN_AGREEMENT_WITH_ORIGINAL: Final = 0.6
"""The limit is low, because even a good version disagrees on about a fifth of the examples. These are the ones on which
the original is unsure and often wrong."""


def stored_examples(file: bytes | memoryview, card: ModelCard) -> Array:
    """Return the inputs of all examples in a file whose card has a ``rehearsal``, as the import got them."""
    assert card.rehearsal is not None
    return np.frombuffer(card.rehearsal.x.read(file), card.rehearsal.dtype).reshape(-1, *card.input_shape)


def read_rehearsal(file: bytes | memoryview, card: ModelCard) -> tuple[Dataset, Dataset]:
    """Return the training and the held-out examples of a file whose card has a ``rehearsal``. See `Rehearsal.y`.

    Raises:
        ConfigError: the examples do not fit the model.
    """
    rehearsal = card.rehearsal
    assert rehearsal is not None
    x = stored_examples(file, card)
    y = np.frombuffer(rehearsal.y.read(file), np.float32).reshape(-1, *card.output.rehearsed_shape)
    try:
        fitted = inputs.fit({"x": x}, card.inputs, scale=0.0, where=f"the rehearsal examples of model {card.name}")
    except ConfigError as error:
        # A `DataError` would blame the device's own data.
        raise ConfigError(str(error)) from error
    dataset = Dataset.of_inputs(fitted, y)
    training, held_out = np.split(np.arange(len(dataset)), [rehearsal.training])
    return dataset.take(training), dataset.take(held_out)


def measure_agreement(file: bytes, card: ModelCard) -> dict[str, float]:
    """Return a version's agreement with the original, from 0 to 1, as `AGREEMENT_KEY`; nothing without rehearsal.

    Raises:
        ConfigError: as `read_rehearsal`, or no TFLite runtime is installed.
    """
    if card.rehearsal is None:
        return {}
    _, held_out = read_rehearsal(file, card)
    x, original = held_out.batch(np.arange(len(held_out)))
    with Model(file, card) as model:
        outputs = model.infer(x, chunk=1)
    if card.objects:
        return {AGREEMENT_KEY: agreement(outputs, original, card.objects)}
    y = answers_of(replace(card.output, probabilities=False), original)
    return {AGREEMENT_KEY: float(score_examples(card, outputs, x, y).mean())}


def agreement_warnings(metrics: Mapping[str, float]) -> list[str]:
    """Return a warning if the metrics of the latest version show a large fall of its agreement."""
    if metrics.get(AGREEMENT_KEY, 1.0) >= _MIN_AGREEMENT_WITH_ORIGINAL:
        return []
    remedy = "Lower learning_rate, or import the file with more --examples"
    if metrics.get("epsilon") or metrics.get("epsilon_spent"):
        remedy = "The DP noise can cause this. Lower privacy.clip, or use more devices"
    warning = (
        f"the latest version agrees with the original file on less than {_MIN_AGREEMENT_WITH_ORIGINAL:.0%} of "
        "the held-out rehearsal "
        f"examples, so it may have forgotten classes. {remedy}"
    )
    return [warning]
