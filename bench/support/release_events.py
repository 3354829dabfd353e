"""Fleets that classify heartbeats or digits, and the events that happen after their first run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from sklearn.metrics import accuracy_score, balanced_accuracy_score, f1_score

from bench.support import mnist, shifted_tasks
from bench.support.fedavg import Array, Examples
from bench.support.heartbeats import Heartbeats, untrained_model
from bench.support.release_devices import DeviceData
from fleetfed import Run, build
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.runtime.interpreter import Model

RUN_ROUNDS: Final = 20
DEPLOYED_ROUNDS: Final = (3, 10)
"""The rounds of a deployed file before and after the event."""
DEVICE_EXAMPLES: Final = 400
DIGIT_CLASSES: Final = 10
HIGH_LEARNING_RATE: Final = 1.0
"""20 times the default."""


class Event(StrEnum):
    NONE = "none"
    NEW_CLASS = "new-class"
    HARDER_DATA = "harder-data"
    WRONG_LABELS = "wrong-labels"
    WRONG_UNIT = "wrong-unit"
    HIGH_RATE = "high-rate"
    SIGN_FLIP = "sign-flip"


@dataclass(frozen=True)
class Phase:
    """One run of a fleet.

    Attributes:
        data: The data of each device.
        settings: The arguments of `fleetfed round start`, or None if the last run repeats.
        score: Scores a model on examples that no device has during this run.
    """

    data: Sequence[DeviceData]
    settings: Mapping[str, Any] | None
    score: Callable[[Model], float]


@dataclass(frozen=True)
class Scenario:
    """A model and its runs. The first run makes the old release, and the others are scored."""

    start: Run
    phases: Sequence[Phase]


def class_score(metric: Callable[[Array, Array], float], test: Examples, model: Model) -> float:
    """Return a classifier's metric in percent."""
    x, y = test
    return 100 * float(metric(y, model.infer(x, chunk=len(x)).argmax(axis=1)))


def heartbeats(source: Path, seed: int, *, event: Event, devices: int = 10, held_out: int = 80) -> Scenario:
    """Give each device one patient. The score is the F1 of ventricular beats of other patients."""
    beats = Heartbeats(source / "beats.npz")
    fleet = beats.devices(devices, seed)
    return _scenario(fleet, beats.test_examples(), f1_score, event=event, held_out=held_out, seed=seed)


def weighted_heartbeats(source: Path, seed: int, *, teachers: int = 10) -> Scenario:
    """Retrain with balanced class weights. Only ``teachers`` of ten devices keep their ventricular beats.

    The teachers are the patients with the most such beats. The score is the balanced accuracy on other patients.
    """
    beats = Heartbeats(source / "beats.npz")
    fleet = beats.devices(10, seed)
    for number in np.argsort([-y.sum() for _, y in fleet], kind="stable")[teachers:]:
        x, y = fleet[number]
        fleet[number] = x[y == 0], y[y == 0]
    plain = _scenario(fleet, beats.test_examples(), balanced_accuracy_score, event=Event.NONE, held_out=80, seed=seed)
    before, after = plain.phases
    settings = {"rounds": RUN_ROUNDS, "training": {"class_weight": "balanced"}}
    return replace(plain, phases=[before, replace(after, settings=settings)])


def digits(
    source: Path, seed: int, *, event: Event, devices: int = 10, held_out: int = 80, two_classes: bool = False
) -> Scenario:
    """Give each device a random mix of the digits, or only two of them. The score is the accuracy."""
    x, y = _small_digits(source, "train")
    rng = np.random.default_rng(seed)
    pools = [iter(rng.permutation(np.flatnonzero(y == label))) for label in range(DIGIT_CLASSES)]
    fleet = []
    for number in range(devices):
        if two_classes:
            labels = (number + rng.integers(2, size=DEVICE_EXAMPLES)) % DIGIT_CLASSES
        else:
            labels = rng.choice(DIGIT_CLASSES, DEVICE_EXAMPLES, p=rng.dirichlet(np.ones(DIGIT_CLASSES)))
        rows = [next(pools[label]) for label in labels]
        fleet.append((x[rows], y[rows]))
    return _scenario(fleet, _small_digits(source, "test"), accuracy_score, event=event, held_out=held_out, seed=seed)


def deployed_digits(source: Path, seed: int, *, event: Event, is_paced: bool = True) -> Scenario:
    """Give README's int8 file 20 labels of shifted digits on each of ten devices. The score is the accuracy."""
    task = shifted_tasks.digits(source, source)
    rows = np.random.default_rng(seed).permutation(len(task.new.pool.y))[:200].reshape(10, -1)
    fleet: list[Examples] = [(task.new.pool.x[own], task.new.pool.y[own]) for own in rows]
    scenario = _scenario(fleet, task.new.test, accuracy_score, event=event, held_out=80, seed=seed)
    start = build(task.file)
    phases = zip(scenario.phases, DEPLOYED_ROUNDS, strict=True)
    return Scenario(
        replace(start, card=replace(start.card, follows_recipe=is_paced)),
        [replace(phase, settings={"rounds": rounds}) for phase, rounds in phases],
    )


@cache
def _small_digits(source: Path, part: str) -> Examples:
    images = mnist.load(source / "mnist.npz", part, small=True)
    return images.x.reshape(len(images), -1), images.y


def _scenario(
    before: list[Examples],
    test: Examples,
    metric: Callable[[Array, Array], float],
    *,
    event: Event,
    held_out: int,
    seed: int,
) -> Scenario:
    """Return a run before the event and one after it. An event at one device happens at the first."""
    rng = np.random.default_rng(seed)
    test_x, test_y = test
    last_class = int(test_y.max())
    after = list(before)
    settings: dict[str, Any] = {"rounds": RUN_ROUNDS}
    if event is Event.NEW_CLASS:
        before, after = _with_new_class(before, last_class)
    elif event is Event.HARDER_DATA:
        deviation = test_x.std()
        after = [(_degraded(x, deviation, rng), y) for x, y in before]
        test_x = _degraded(test_x, deviation, rng)
    elif event is Event.WRONG_LABELS:
        x, y = before[0]
        after[0] = x, last_class - y
    elif event is Event.WRONG_UNIT:
        after = [(x / 10, y) for x, y in before]
    elif event is Event.HIGH_RATE:
        settings["training"] = {"learning_rate": HIGH_LEARNING_RATE}

    config = DataConfig(holdout=held_out / DEVICE_EXAMPLES)
    old_data = [DeviceData(examples, config) for examples in before]
    new_data = [DeviceData(examples, config, has_mistake=event is Event.WRONG_UNIT) for examples in after]
    if event is Event.WRONG_LABELS:
        new_data[0] = DeviceData(after[0], config, has_mistake=True)
    if event is Event.SIGN_FLIP:
        new_data[0] = DeviceData(after[0], config, flips_signs=True)
    score = partial(class_score, metric, (test_x, test_y))
    start = untrained_model(seed, features=test_x.shape[1], classes=last_class + 1)
    return Scenario(start, [Phase(old_data, {"rounds": RUN_ROUNDS}, score), Phase(new_data, settings, score)])


def _with_new_class(fleet: list[Examples], label: int) -> tuple[list[Examples], list[Examples]]:
    """Return the fleet without a class, and the same fleet with that class as half of one device's examples."""
    half = DEVICE_EXAMPLES // 2
    new_x = np.concatenate([x[y == label] for x, y in fleet])[:half]
    before = [(x[y != label], y[y != label]) for x, y in fleet]
    old_x, old_y = before[0]
    mixed_x = np.concatenate([old_x[:half], new_x])
    mixed_y = np.concatenate([old_y[:half], np.full(len(new_x), label, np.int32)])
    return before, [(mixed_x, mixed_y), *before[1:]]


def _degraded(x: Array, deviation: float, rng: np.random.Generator) -> Array:
    """Return the readings of a sensor with less gain, an offset and noise."""
    return (0.6 * x + rng.normal(0.6 * deviation, 0.3 * deviation, x.shape)).astype(np.float32)
