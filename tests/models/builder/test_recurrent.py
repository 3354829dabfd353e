"""Recurrent layers are traced as chunks of steps, with any cell, direction or mask."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.replayed_models import MARKS, L, check, keras, program_of

pytestmark = MARKS
SEQUENCE = (13, 4)


def masked(*layers: Any) -> Any:
    """Layers that heed the mask of an embedding."""
    return [L.Embedding(10, 4, mask_zero=True), *layers]


MODELS = {
    "bidirectional": (SEQUENCE, [L.Bidirectional(L.GRU(3, return_sequences=True))]),
    "stacked cells": (SEQUENCE, [L.RNN([L.LSTMCell(3), L.GRUCell(2)])]),
    "convolutional LSTM": ((5, 6, 6, 2), [L.ConvLSTM2D(3, 2, padding="same")]),
    "masked LSTM": ((13,), masked(L.Bidirectional(L.LSTM(3, return_sequences=True)), L.GRU(3))),
}


@pytest.mark.parametrize("name", MODELS)
def test_recurrent_layer_loss_and_gradients_match_tensorflow(name: str) -> None:
    shape, layers = MODELS[name]
    check(keras.Sequential([L.Input(shape, dtype="int32" if "masked" in name else "float32"), *layers]))


@pytest.mark.parametrize(("length", "steps", "chunks"), [(3, 3, 1), (16, 8, 2), (15, 5, 3), (13, 6, 2)])
def test_scan_chunk_size_minimizes_leftover_steps(length: int, steps: int, chunks: int) -> None:
    (scan,) = program_of(keras.Sequential([L.Input((length, 2)), L.SimpleRNN(2)])).scans.values()
    assert (scan.steps, scan.chunks) == (steps, chunks)
