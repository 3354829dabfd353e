"""The loop over chunks carries states, sequences and dropout masks forward and backward."""

from __future__ import annotations

import pytest
from fleetfed_testing.replayed_models import MARKS, L, check, keras

pytestmark = MARKS
SEQUENCE = (13, 4)
MODELS = {
    "LSTM and GRU of a prime length": (SEQUENCE, [L.LSTM(3, return_sequences=True), L.GRU(3, go_backwards=True)]),
    "dropout within a cell": (SEQUENCE, [L.LSTM(3, dropout=0.2, recurrent_dropout=0.2)]),
}


@pytest.mark.parametrize("name", MODELS)
def test_scan_loss_and_gradients_match_tensorflow(name: str) -> None:
    shape, layers = MODELS[name]
    check(keras.Sequential([L.Input(shape), *layers]))
