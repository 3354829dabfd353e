"""How a device turns a plan into a training; `modes/` covers the updates of each mode."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from fleetfed_testing.training_jobs import Fixed, job, trained

from fleetfed.device import update
from fleetfed.device.training.trainer import Trained, TrainingTask, UnfitPlanError
from fleetfed.shared.wire.messages import Quantization, Training, TrainingFor


def test_training_uses_the_first_plan_override_that_matches_the_labels() -> None:
    weak = TrainingFor(labels={"class": "pi3"}, epochs=1, samples=100)
    old = TrainingFor(labels={"class": "pi3", "site": "roof"}, epochs=9)
    cautious = TrainingFor(labels={"site": "roof"}, learning_rate=0.001)
    tasks = []

    class Trainer(Fixed):
        def train(self, task: TrainingTask) -> Trained:
            tasks.append(task.training)
            return super().train(task)

    usual = Training(epochs=3, learning_rate=0.1)
    asked = job(training=usual, training_for=(weak, old, cautious))
    for labels in ({"class": "pi3", "site": "roof"}, {"site": "roof"}, {"class": "pi5"}):
        update.make_update(Trainer(trained()), dataclasses.replace(asked, labels=labels), lambda: False)
    assert tasks == [
        dataclasses.replace(usual, epochs=1, samples=100),
        dataclasses.replace(usual, learning_rate=0.001),
        usual,
    ]


@pytest.mark.parametrize("changes", [{"dimension": 5}, {"quantization": Quantization(
    bits=4, lane_bits=16, clips=(1.0,), weight_cap=5)}])  # fmt: skip
def test_a_plan_that_does_not_fit_the_model_is_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(UnfitPlanError):
        update.make_update(Fixed(trained()), job(**changes), lambda: False)
