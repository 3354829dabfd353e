"""A model that standardizes neither trains on error codes nor is judged by them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.small_models import with_output

from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator
from fleetfed.device.training.data import TrainingData
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import Input


def test_error_codes_are_skipped_but_a_peak_that_is_usual_in_the_fleet_is_kept():
    built = imported(perceptron(2, 1), objective="regression")
    first = Input(shape=(2,), mean=(0, 0), std=(1, 50))
    card = with_output(replace(built.card, inputs=(first,)), mean=(0,), std=(1,))
    x, y = np.split(np.random.default_rng(0).normal(size=(200, 3)), [2], axis=1)
    x[3, 0], y[7], x[9, 1] = 65535, -127, 100
    notes: list[str] = []
    parts = TrainingData(DataConfig(), arrays=(x, y), on_note=notes.append).read(card)
    assert sum(map(len, parts)) == 198
    assert "skipped 2 of 200 examples with a value far from all others" in notes
    assert Evaluator(DataConfig(), arrays=(x, y)).evaluate(built.data, card)["baseline_error"] < 1
