"""The padding on the card is the mask that Keras gives the output."""

from __future__ import annotations

import pytest
from fleetfed_testing.replayed_models import MARKS, L, keras

from fleetfed.models.assembly.problems import CannotBuildError
from fleetfed.models.builder.interface import read_interface
from fleetfed.models.builder.masks import find_padding
from fleetfed.shared.model.card import Padding

pytestmark = MARKS


def padding(*layers):
    return find_padding(read_interface(keras.Sequential([keras.Input((6, 2)), *layers, L.Dense(3)])), 0)


def test_a_mask_reaches_the_output_only_through_layers_that_keep_it():
    assert padding(L.Masking(-1.0), L.GRU(4, return_sequences=True)) == Padding(value=-1.0)
    assert padding(L.Masking(-1.0), L.GRU(4)) is None
    assert padding(L.GRU(4, return_sequences=True)) is None


class Reversed(L.Identity):  # type: ignore[misc]  # Keras has no types.
    def call(self, x):
        return keras.ops.flip(x, 1)

    def compute_mask(self, x, mask):
        return keras.ops.flip(mask, 1)


def test_mask_not_derivable_from_an_input_is_rejected():
    with pytest.raises(CannotBuildError, match="weight 0"):
        padding(L.Masking(0.0), Reversed())
