"""`federated_learning`, the entry point in the style of FLoX."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.simulated_digits import PARTS, X, Y
from fleetfed_testing.training_jobs import Fixed, trained

from fleetfed import federated_learning
from fleetfed.shared.errors import ConfigError


def test_federated_learning_applies_per_device_training_settings() -> None:
    seen = {}

    class Recording(Fixed):
        def train(self, task: Any) -> Any:
            device, data = self.result
            seen[device] = task.training.epochs, task.training.samples, sum(map(len, data.read(task.card)))
            return trained()

    federated_learning(
        "digits",
        devices=[(X, Y)] * 2,
        epochs=[1, 3],
        num_samples=9,
        policy={"same_work": False},
        processing=lambda x, y: (x[:20], y[:20]),
        trainer=lambda *given: Recording(given),
    )
    assert seen == {"d-01": (1, 9, 20), "d-02": (3, 9, 20)}


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({}, "pass either `devices`"),
        ({"devices": PARTS, "fleet": "operator.toml"}, "pass either `devices`"),
        ({"devices": PARTS, "epochs": [1, 2]}, "one value per device .6 in total"),
        ({"devices": ["a.npz"], "processing": max}, "`processing` requires"),
        ({"fleet": "operator.toml", "epochs": [1, 2]}, "use training_for"),
        ({"fleet": "operator.toml", "validation": (X, Y)}, "does not accept a validation set"),
        ({"fleet": "operator.toml", "processing": max}, "never run remote code"),
        ({"fleet": "operator.toml", "aggregation": max}, "sees only sums"),
    ],
)
def test_conflicting_arguments_raise_config_error(given: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        federated_learning("digits", **given)
