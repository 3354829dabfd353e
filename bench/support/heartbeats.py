"""MIT-BIH heartbeats, and a model with 594 weights that finds the ventricular ones."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from bench.support.fedavg import Array, Examples
from fleetfed import Run
from fleetfed.models.assembly.built import DEFAULT_BATCH_SIZE, assemble
from fleetfed.models.autodiff.functions import relu
from fleetfed.models.autodiff.products import matmul
from fleetfed.models.autodiff.program import Program, Variables, Weight
from fleetfed.models.autodiff.signatures import write_program
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.zoo import initial_weights
from fleetfed.shared.model.card import Input, Output

FEATURES: Final = 34
HIDDEN_UNITS: Final = 16
MAX_DEVICE_BEATS: Final = 400
MAKER_PATIENTS: Final = 4
MAKER_BEATS: Final = 500
"""The beats that a maker has of each of its patients."""
MIN_VENTRICULAR_SHARE: Final = 0.02
"""One of the maker's patients has more ventricular beats than this, or its model could learn nothing."""
STORED_SCALE: Final = np.float32(32)
INTERVAL_COLUMN: Final = 32
"""Holds 3 log(r), where r is the interval before a beat divided by the usual one."""


class Scores(NamedTuple):
    """How well ventricular beats are found, in percent."""

    f1: float
    sensitivity: float


class Heartbeats:
    """The beats of 22 patients for training, and of 21 others for the score."""

    def __init__(self, path: Path) -> None:
        with np.load(path) as data:
            self._x = data["x_train"] / STORED_SCALE
            self._y = data["y_train"].astype(np.int32)
            self._test_x = data["x_test"].reshape(-1, FEATURES) / STORED_SCALE
            self._is_ventricular = data["y_test"].ravel() == 1

    def devices(self, count: int, seed: int) -> list[Examples]:
        """Give each device beats of one patient. Large fleets share patients, but never beats."""
        patients, patient_beats = self._y.shape
        size = min(MAX_DEVICE_BEATS, patient_beats // math.ceil(count / patients))
        order = np.random.default_rng(seed).permutation(patients)
        devices = []
        for number in range(count):
            part, position = divmod(number, patients)
            beats = (order[position], slice(part * size, (part + 1) * size))
            devices.append((self._x[beats], self._y[beats]))
        return devices

    def maker_and_fleet(self, count: int, seed: int, *, device_beats: int) -> tuple[Examples, list[Examples]]:
        """Return the shuffled beats of a maker's four patients, and ``count`` devices with beats of the other 18.

        Each device draws beats of one patient, so devices of the same patient may share beats. The maker's beats
        depend only on the seed.
        """
        rng = np.random.default_rng(seed)
        patients, patient_beats = self._y.shape
        sick = rng.choice(np.flatnonzero(self._y.mean(axis=1) > MIN_VENTRICULAR_SHARE))
        others = rng.permutation(np.setdiff1d(np.arange(patients), sick))
        makers = [sick, *others[: MAKER_PATIENTS - 1]]
        order = rng.permutation(MAKER_PATIENTS * MAKER_BEATS)
        maker_x = self._x[makers, :MAKER_BEATS].reshape(-1, FEATURES)[order]
        maker_y = self._y[makers, :MAKER_BEATS].ravel()[order]
        devices = []
        for patient in np.resize(others[MAKER_PATIENTS - 1 :], count):
            beats = rng.choice(patient_beats, device_beats, replace=False)
            devices.append((self._x[patient, beats], self._y[patient, beats]))
        return (maker_x, maker_y), devices

    def test_examples(self) -> Examples:
        """Return the beats of the patients that no device has."""
        return self._test_x, self._is_ventricular.astype(np.int32)

    def model_f1(self, run: Run) -> float:
        """Return the F1 of a model, in percent."""
        return self.model_scores(run).f1

    def model_scores(self, run: Run) -> Scores:
        """Return the scores of a model."""
        return self._scores(np.asarray(run.predict(self._test_x)).argmax(axis=1) == 1)

    def rule_scores(self) -> Scores:
        """Return the scores of the rule "the beat is 15 % early"."""
        return self._scores(self._test_x[:, INTERVAL_COLUMN] < 3 * math.log(0.85))

    def _scores(self, alarms: Array) -> Scores:
        hits = np.sum(alarms & self._is_ventricular)
        ventricular = self._is_ventricular.sum()
        return Scores(f1=float(200 * hits / (alarms.sum() + ventricular)), sensitivity=float(100 * hits / ventricular))


def untrained_model(seed: int, *, features: int = FEATURES, classes: int = 2) -> Run:
    """Return a perceptron with one hidden layer. Building it needs no TensorFlow."""

    def forward(variables: Variables, feeds: Mapping[str, Tensor]) -> list[Tensor]:
        hidden = relu(matmul(feeds["x"], variables.read("hidden/kernel")) + variables.read("hidden/bias"))
        return [matmul(hidden, variables.read("output/kernel")) + variables.read("output/bias")]

    shapes: dict[str, tuple[int, ...]] = {
        "hidden/kernel": (features, HIDDEN_UNITS),
        "hidden/bias": (HIDDEN_UNITS,),
        "output/kernel": (HIDDEN_UNITS, classes),
        "output/bias": (classes,),
    }
    program = Program(
        inputs=(Input(shape=(features,)),),
        outputs=(Output(shape=(classes,), classes=classes, probabilities=True),),
        weights={name: Weight(np.zeros(shape, np.float32)) for name, shape in shapes.items()},
        forward=forward,
    )
    data, card = write_program(
        program, batch=DEFAULT_BATCH_SIZE, clip=False, metadata={}, name="beats", builder="bench"
    )
    built = assemble(data, card, initial_weights(card, seed), "float32")
    return Run(model=built.data, card=built.card)
