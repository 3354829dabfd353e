"""Trainers for whole-fleet tests, named in ``device.toml`` as ``fleetfed_testing.trainers:one_hot`` and so on.

Most do not learn. They make each device's contribution visible in the model, and tests can hold them back: a device
does not finish its training while there is a file ``hold`` in its directory or in the fleet's.
"""

from __future__ import annotations

import hashlib
import itertools
import random
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.device.config import DeviceConfig
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Scores, Trained, TrainingCancelledError, TrainingTask
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard

Delta = np.ndarray[Any, np.dtype[np.float32]]

HOLD = "hold"
BEGUN = "begun"
"""Name of the file that a trainer creates in the device's directory when a training begins."""


class _Pausable:
    """Waits while a test holds the training back."""

    def __init__(self, settings: DeviceConfig) -> None:
        self.name = settings.identity.name
        self._directory = settings.state.parent

    def prepare(self, card: ModelCard) -> str:
        return f"{self.name} for {card.name}"

    def hold(self, task: TrainingTask) -> None:
        (self._directory / BEGUN).touch()
        while any((directory / HOLD).exists() for directory in (self._directory, self._directory.parent)):
            if task.cancelled():
                raise TrainingCancelledError
            time.sleep(0.005)


class OneHot(_Pausable):
    """Device ``d-07`` moves coordinate 6 beyond any clip, so that its integer there is exactly the limit."""

    def train(self, task: TrainingTask) -> Trained:
        self.hold(task)
        delta = np.zeros(task.card.parameters, dtype=np.float32)
        delta[int(self.name.rpartition("-")[2]) - 1] = 1e6
        return Trained(delta=delta, examples=1, seen=1, steps=1, training_loss=0.0)


class Slow(OneHot):
    """Like `OneHot`, but each training takes up to a second."""

    def train(self, task: TrainingTask) -> Trained:
        time.sleep(random.random())
        return super().train(task)


class Repeatable(_Pausable):
    """Derives delta, weight and loss from the device's name and the model, and from nothing else."""

    def train(self, task: TrainingTask) -> Trained:
        self.hold(task)
        seed = hashlib.sha256(self.name.encode() + Path(task.model).read_bytes()).digest()
        rng = np.random.default_rng(int.from_bytes(seed, "little"))
        return Trained(
            delta=rng.normal(0, 0.05, task.card.parameters).astype(np.float32),
            examples=int(rng.integers(1, 900)),
            seen=10,
            steps=1,
            training_loss=float(rng.random()),
            holdout_examples=8,
            holdout_score=int(rng.integers(3, 6)) / 8,
            holdout_loss=float(rng.random()),
        )


class Misbehaving(_Pausable):
    """Makes small random steps, or misbehaves as the file `BEHAVIOR` in the device's directory or the fleet's says."""

    def train(self, task: TrainingTask) -> Trained:
        self.hold(task)
        rng = np.random.default_rng()
        delta = rng.normal(0, 1e-3, task.card.parameters).astype(np.float32)
        for directory in (self._directory, self._directory.parent):
            if (directory / BEHAVIOR).exists():
                delta = _BEHAVIORS[(directory / BEHAVIOR).read_text()](delta)
                break
        return Trained(
            delta=delta,
            examples=10,
            seen=10,
            steps=1,
            training_loss=1.0,
            holdout_examples=8,
            holdout_score=0.5,
            holdout_loss=1.0,
        )

    def examples(self, card: ModelCard) -> tuple[Dataset, Dataset]:
        """Have examples of one class, and of another once the fleet's directory has a file `DRIFTED`."""
        label = int((self._directory.parent / DRIFTED).exists())
        data = Dataset(np.zeros((4, *card.input_shape), dtype=np.float32), np.full(4, label, dtype=np.int32))
        return data, data

    def measure(self, card: ModelCard, model: Path, interrupted: Callable[[], bool]) -> Scores:
        """Find every version good but the fleet's first one."""
        first = self._directory.parent / "digits.tflite"
        return np.full(40, float(not first.exists() or model.read_bytes() != first.read_bytes()))


DRIFTED = "drifted"
SPOIL = "spoil"
BEHAVIOR = "behavior"
_BEHAVIORS: dict[str, Callable[[Delta], Delta]] = {
    "explodes": lambda delta: np.full_like(delta, np.nan),
    "runs away": lambda delta: np.float32(1e6) * np.sign(delta),
    "stands out": lambda delta: 100 * delta,
}


class Hurried(TfliteTrainer):
    """Trains for real, but the time of device ``d-01`` is up after three batches if a plan has a time."""

    def train(self, task: TrainingTask) -> Trained:
        batches = itertools.count(1)
        slow = self._config.identity.name == "d-01" and task.training.seconds > 0
        return super().train(replace(task, time_is_up=lambda _: slow and next(batches) >= 3))


class Spoiler(TfliteTrainer):
    """Trains for real, but sends large random signs while the device's directory has a file `SPOIL`."""

    def train(self, task: TrainingTask) -> Trained:
        trained = super().train(task)
        if not (self._config.state.parent / SPOIL).exists():
            return trained
        signs = np.random.default_rng(0).choice([-1.0, 1.0], trained.delta.size)
        return replace(trained, delta=signs.astype(np.float32))


class HeavyBall:
    """A server optimizer with a state."""

    def __init__(self) -> None:
        self.velocity: Any = 0.0

    def step(self, mean: Any) -> Any:
        self.velocity = 0.5 * self.velocity + mean
        return self.velocity


one_hot = OneHot
spoiler = Spoiler
slow = Slow
repeatable = Repeatable
misbehaving = Misbehaving
