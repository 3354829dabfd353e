"""Only inputs that are far from 1, and that the model does not scale, are standardized."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.sdk.data.datasets import Examples
from fleetfed.sdk.local.standardize import needed
from fleetfed.shared.model.card import Scaling


@pytest.mark.parametrize(
    ("value", "scaling", "expected"),
    [
        (-40.0, Scaling.NONE, True),
        (0.001, Scaling.NONE, True),
        (1.0, Scaling.NONE, False),
        (0.0, Scaling.NONE, False),
        (np.uint8(1), Scaling.NONE, False),
        (200.0, Scaling.RAW, False),
    ],
)
def test_need_to_standardize_depends_on_values_and_input_scaling(value, scaling, expected):
    card = zoo.load("digits", 1).card
    card = replace(card, inputs=(replace(card.inputs[0], scaling=scaling),))
    devices = [Examples(np.full((4, 8, 8, 1), value), np.zeros(4))] * 2
    assert (needed(card, devices) is not None) == expected
