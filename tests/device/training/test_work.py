"""What a device asks of its trainer, and what it does if the trainer lacks a method."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.training_jobs import CARD, Fixed, evaluation, trained

from fleetfed.device.training.trainer import Evaluated, Signals, TrainingDeclinedError
from fleetfed.device.training.work import Measure
from fleetfed.shared.wire.messages import DeclineReason


def test_trainer_without_evaluate_declines_and_reports_the_missing_method() -> None:
    with pytest.raises(TrainingDeclinedError, match="Fixed has no evaluate"):
        evaluation().make_update(Fixed(trained()), lambda: False)


def test_an_evaluation_that_is_not_finite_is_declined() -> None:
    class Diverged(Fixed):
        def evaluate(self, task: Any) -> Evaluated:
            return Evaluated(examples=5, score=0.5, loss=math.inf)

    with pytest.raises(TrainingDeclinedError) as caught:
        evaluation().make_update(Diverged(trained()), lambda: False)
    assert caught.value.reason is DeclineReason.DIVERGED


def test_a_trainer_that_cannot_measure_has_no_scores() -> None:
    signals = Signals(lambda: False, lambda: False)
    assert Measure(CARD, Path("unused"), read_data=True)(Fixed(trained()), signals).size == 0
