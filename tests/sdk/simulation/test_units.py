"""A simulation names the one device that measures in another unit."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron

import fleetfed
from fleetfed.sdk.simulation.units import magnitudes, unit_notes
from fleetfed.shared.data.dataset import Dataset


@pytest.mark.long
def test_a_device_that_reports_fahrenheit_is_named_once():
    built = imported(perceptron(2, 1), objective="regression")
    x = np.random.default_rng(0).normal((1, 2.1), 0.1, (5, 100, 2))
    x[2, :, 1] = 1.8 * x[2, :, 1] + 3.2
    with pytest.warns(UserWarning, match="data of d-03: feature 1 .* same unit") as caught:
        fleetfed.simulate(fleetfed.Run(model=built.data, card=built.card), [(each, each[:, 0]) for each in x], 2)
    assert len(caught) == 1


def test_a_sparse_feature_that_one_device_seldom_has_causes_no_note():
    card = imported(perceptron(2, 1), objective="regression").card
    x = np.ones((5, 100, 2), np.float32)
    x[:, 30:, 1] = 0
    x[2, 5:, 1] *= 0.1
    assert not unit_notes({f"d-{at}": magnitudes(card, Dataset(each, each[:, :1])) for at, each in enumerate(x)})


def test_an_idle_device_does_not_hide_the_unit_of_another():
    sizes = (0, 20, 21, 20_000, 22, 19)
    assert list(unit_notes({f"d-{at}": (size,) for at, size in enumerate(sizes)})) == ["d-3"]


@pytest.mark.parametrize("sizes", [(1, 2, 4, 8, 16), (20, 21, 22, 30), (0, 1, 1, 1), (1, 9)])
def test_unequal_machines_and_idle_sensors_cause_no_note(sizes):
    assert not unit_notes({f"d-{at}": (size,) for at, size in enumerate(sizes)})
