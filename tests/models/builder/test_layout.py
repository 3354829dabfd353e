"""The weight table: which weights it holds, their names and how they are split."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.replayed_models import MARKS, L, keras, model_of, program_of

from fleetfed.models.builder.layout import MAX_PARTS_PER_KERNEL, TARGET_WEIGHTS_PER_KERNEL_PART, lay_out, piece_values
from fleetfed.shared.model.card import TensorKind

pytestmark = MARKS


def pieces_of(model: Any) -> Any:
    return lay_out(model, program_of(model))


def test_the_table_holds_trained_weights_and_statistics_but_no_frozen_weights() -> None:
    layers = [L.Dense(3, trainable=False), L.BatchNormalization(center=False, name="norm")]
    pieces = pieces_of(keras.Sequential([L.Input((2,)), *layers]))
    assert [(piece.weight, piece.name, piece.kind) for piece in pieces] == [
        (2, "norm/gamma", TensorKind.TRAINED),
        (3, "norm/moving_mean", TensorKind.MEAN),
        (4, "norm/moving_variance", TensorKind.VARIANCE),
    ]


@pytest.mark.parametrize(("rows", "parts"), [(256, 1), (257, 2), (512 * MAX_PARTS_PER_KERNEL, MAX_PARTS_PER_KERNEL)])
def test_a_large_kernel_is_split_into_whole_rows(rows: int, parts: int) -> None:
    model = model_of((rows,), L.Dense(TARGET_WEIGHTS_PER_KERNEL_PART // 256, use_bias=False))
    pieces, values = pieces_of(model), model.get_weights()
    assert len({piece.name for piece in pieces}) == parts
    assert np.array_equal(np.concatenate([piece_values(values, piece) for piece in pieces]), values[0])


def test_a_shared_or_constrained_kernel_stays_whole() -> None:
    shared, constrained = L.Dense(300, use_bias=False), L.Dense(300, use_bias=False, kernel_constraint="non_neg")
    pieces = pieces_of(model_of((300,), lambda x: constrained(shared(shared(x)))))
    assert [(piece.shape, piece.constraint) for piece in pieces] == [
        ((300, 300), None),
        ((300, 300), constrained.kernel_constraint),
    ]
