"""Choose the examples of a comparison, and measure any weights on them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np

from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator, validate
from fleetfed.device.training.trainer import EvaluatingTrainer, Floats, TrainingDeclinedError
from fleetfed.sdk.comparison.baselines import pool
from fleetfed.sdk.comparison.devices import Devices
from fleetfed.sdk.data.sources import Data, DataSource
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scoring.measurement import Measurement
from fleetfed.shared.model.table import split_weights
from fleetfed.shared.system.logs import warn_once
from fleetfed.shared.wire.messages import Training

_log = logging.getLogger(__name__)

Evaluate = Callable[[dict[str, Floats]], Mapping[str, float]]
"""A user's function that takes a model's tensors by name, and returns metrics by name."""
Scorer = Callable[[Floats], Measurement]
"""Measures weights of shape (parameters,)."""


def make_scorer(devices: Devices, validation: Data | Evaluate | None) -> tuple[Scorer, str]:
    """Return a scorer, and a description of its examples. `Run.compare` describes the choice and the errors."""
    initial = devices.experiment.initial
    source = devices.experiment.validation
    if callable(validation):
        return partial(_score_with_function, validation, initial.card), "your function's examples"
    if validation is not None:
        source = DataSource.of(validation, DataConfig(), name="validation")
    if source is not None:
        description = "the validation set"
    elif not initial.card.signatures and initial.module is None:
        return partial(_score_with_trainers, devices), "all devices' held-out examples"
    else:
        training, holdout = zip(*map(devices.examples, devices.experiment.devices), strict=True)
        nonempty_holdout = [dataset for dataset in holdout if len(dataset)]
        source = DataSource(DataConfig(), pool(nonempty_holdout or training))
        description = f"all devices' {'held-out' if nonempty_holdout else 'training'} examples"
    evaluator = Evaluator(source.config, arrays=source.arrays, load=source.load, module=initial.module)
    return lambda weights: validate(evaluator, initial.file_with(weights), initial.card), description


def _score_with_function(evaluate: Evaluate, card: ModelCard, weights: Floats) -> Measurement:
    names = (slot.name for slot in card.tensors)
    metrics = evaluate(dict(zip(names, split_weights(weights.copy(), card.table), strict=True)))
    if not isinstance(metrics, Mapping) or not metrics:
        raise ConfigError(
            f"`validation` returned {metrics!r}. It must return metrics by name, such as {{'error': 0.1}}"
        )
    return Measurement(values={name: float(value) for name, value in metrics.items()})


def _score_with_trainers(devices: Devices, weights: Floats) -> Measurement:
    card = devices.experiment.initial.card
    evaluations = []
    devices.load(weights)
    for name in devices.experiment.devices:
        if isinstance(trainer := devices.trainer(name), EvaluatingTrainer):
            try:
                evaluations.append(trainer.evaluate(devices.task(name, 0, Training())))
            except TrainingDeclinedError as error:
                warn_once(_log, f"the comparison's scores leave out device {name}: {error}")
    if not any(examples := [evaluation.examples for evaluation in evaluations]):
        raise ConfigError(
            f"cannot score model {card.name}: it has only weights, and no trainer evaluated any examples. Add "
            "`evaluate` to the trainer, or pass a function, as in compare(lambda tensors: {'accuracy': ...})"
        )
    score, loss = np.average(
        [(evaluation.score, evaluation.loss) for evaluation in evaluations], axis=0, weights=examples
    ).tolist()
    return Measurement(values={card.metric.value: score, "loss": loss})
