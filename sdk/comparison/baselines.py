"""Train the baselines. None of them uses a fleet's weighting, clips, quantization, sketch or patches."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.cloud_coordinator.coordinator.config import OptimizerName
from fleetfed.cloud_coordinator.coordinator.training.optimizer_step import make_optimizer, optimizer_step
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.device.training.optimizer import build_optimizer
from fleetfed.device.training.pace import measure_rate, rate_factors
from fleetfed.device.training.trainer import Floats, TrainingDeclinedError
from fleetfed.sdk.comparison.devices import Devices
from fleetfed.sdk.comparison.experiment import Experiment, InitialModel, Round
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.system.logs import warn_once
from fleetfed.shared.training.class_weights import apply_class_weights, class_weights
from fleetfed.shared.training.features import FeatureCache
from fleetfed.shared.wire.messages import Training

_log = logging.getLogger(__name__)

FEDAVG_LABEL: Final = "float32 FedAvg"
CENTRAL_LABEL: Final = "central"
ALONE_LABEL: Final = "each device alone"

Stage = tuple[int, Training]
"""A number of examples, and the optimizer settings and class weights with which to train on them."""


def fedavg(devices: Devices, rounds: Iterable[Round]) -> Iterator[tuple[Floats, dict[str, int]]]:
    """Run FedAvg: average the participants' models, weighted by example count (McMahan et al. 2017, algorithm 1).

    The baseline has the run's own server optimizer and cooldown, so that a difference comes from the fleet's weighting
    and compression.

    Yields:
        After each round, the weights, and the examples that each device processed. A device whose trainer declines or
        diverges is left out of that round.

    Raises:
        ConfigError: The run's server optimizer is an object that cannot be copied.
    """
    initial = devices.experiment.initial
    weights = initial.weights
    tensors = initial.card.tensors
    is_statistic = np.repeat([i in initial.card.statistics for i in range(len(tensors))], [t.size for t in tensors])
    optimizer = _ServerOptimizer(devices.experiment)
    for round_ in rounds:
        devices.load(weights)
        total = np.zeros(len(weights))
        examples = 0
        examples_seen = {}
        for name, training in round_.participants.items():
            try:
                trained = devices.trainer(name).train(devices.task(name, round_.number, training))
            except TrainingDeclinedError as error:
                warn_once(_log, f"a round of the FedAvg baseline leaves out device {name}: {error.reason}")
                continue
            if np.isfinite(trained.delta).all():
                total += trained.examples * trained.delta.astype(np.float64)
                examples += trained.examples
                examples_seen[name] = trained.seen
        step = optimizer.step(round_.server_optimizer, total / max(examples, 1))
        factors = np.where(is_statistic, 1.0, round_.step_factor)
        weights = (weights + factors * step).astype(np.float32)
        yield weights, examples_seen


class _ServerOptimizer:
    """The run's server optimizer, from the state in which the run found it."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._state = experiment.server_state
        self._strategy = copy.deepcopy(experiment.strategy)

    def step(self, name: str, mean: Vector) -> Vector:
        config = self._experiment.optimizer
        is_object = not config.factory and name not in tuple(OptimizerName)
        if is_object and self._strategy is None:
            raise ConfigError(
                f"cannot compare the run: the baseline needs its own {name}, but that object cannot be copied. Pass "
                f"the server optimizer as 'module:{name}'"
            )
        optimizer = make_optimizer(name, config, self._state, len(mean), strategy=self._strategy)
        step = optimizer_step(mean, optimizer, self._experiment.initial.card)
        self._state = ServerState(name=name, optimizer=optimizer.state())
        return step


def train(initial: InitialModel, data: Dataset, stages: Iterable[Stage], *, seed: int) -> Iterator[Model]:
    """Train on one dataset without federation, and yield the same interpreter after each stage.

    The shuffled epochs and the optimizer's state continue from one stage to the next.
    """
    rng = np.random.default_rng(seed)
    card = initial.card
    order = np.empty(0, dtype=np.int64)
    batches = FeatureCache().batches(data, card)
    measured_rate = 0.0
    with initial.open() as model:
        for examples, training in stages:
            while len(order) < examples:
                order = np.concatenate([order, rng.permutation(len(data))])
            stage_rows, order = np.split(order, [examples])
            optimizer = build_optimizer(training, noise=0)
            by_class = class_weights(training.class_weight, card, data)
            factors = rate_factors(math.ceil(examples / card.batch))
            for start in range(0, examples, card.batch):
                x, y = batches(model, data, rows := stage_rows[start : start + card.batch])
                w = apply_class_weights(card, y, data.weights(rows), by_class)
                if training.pace:
                    measured_rate = measured_rate or measure_rate(model, optimizer, x, y, w)
                    optimizer = replace(optimizer, lr=measured_rate * training.pace * factors[start // card.batch])
                model.train_epoch(x, y, optimizer=optimizer, order=np.arange(len(rows)), w=w)
            yield model


def pool(parts: Sequence[Dataset]) -> Dataset:
    """Return the examples of several devices as one dataset. If only some have sample weights, the rest get 1.

    Raises:
        ConfigError: The devices' targets or sample weights differ in shape.
    """
    batches = [part.batch(np.arange(len(part))) for part in parts]
    try:
        x, y = map(np.concatenate, zip(*batches, strict=True))
        w = _pool_weights(parts)
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"cannot pool the devices' data: {error}. Give targets and sample weights the same shape on all devices"
        ) from error
    # The batches are already scaled, so use a scale of 1. Keep a scale of 0, which marks an integer input.
    scales = tuple(1.0 if scale else 0.0 for scale in parts[0].scales)
    return Dataset(x, y, scales, w=w)


def _pool_weights(parts: Sequence[Dataset]) -> Array | None:
    weights = [part.weights() for part in parts]
    explicit_weights = [part_weights for part_weights in weights if part_weights is not None]
    if not explicit_weights:
        return None
    filled = []
    for part, sample_weights in zip(parts, weights, strict=True):
        if sample_weights is None:
            sample_weights = np.ones((len(part), *explicit_weights[0].shape[1:]), explicit_weights[0].dtype)
        filled.append(sample_weights)
    return np.concatenate(filled)
