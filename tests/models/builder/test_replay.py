"""Whole models of a few layers, replayed forwards and backwards within TensorFlow: no conversion, so these are fast."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.replayed_models import MARKS, L, check, keras, model_of, program_of

from fleetfed.models.builder.replay import missing_rules

pytestmark = MARKS
IMAGE, SEQUENCE, VECTOR = (10, 10, 4), (13, 4), (12,)


MODELS = {
    "convolutions": (IMAGE, [L.Conv2D(4, 3, strides=2, activation="relu"), L.DepthwiseConv2D(3), L.Flatten()]),
    "dilated convolution": (IMAGE, [L.Conv2D(4, 3, dilation_rate=2)]),
    "grouped convolution": (IMAGE, [L.Conv2D(4, 3, groups=2)]),
    "transposed convolution": (IMAGE, [L.Conv2DTranspose(3, 3, strides=2, padding="same")]),
    "separable, dilated, of one dimension": (SEQUENCE, [L.SeparableConv1D(3, 3, dilation_rate=2)]),
    "convolution of three dimensions": ((6, 6, 6, 2), [L.Conv3D(3, 3, strides=2, padding="same"), L.MaxPooling3D()]),
    "batch normalization": (IMAGE, [L.BatchNormalization(), L.Conv2D(3, 1), L.BatchNormalization()]),
    "group and layer normalization": (IMAGE, [L.GroupNormalization(2), L.LayerNormalization()]),
    "unit and RMS normalization": (VECTOR, [L.Dense(8), L.UnitNormalization(), L.RMSNormalization()]),
    "fixed normalization": ((300,), [L.Normalization(mean=[3.0] * 300, variance=[2.0] * 300), L.Dense(3)]),
    "adaptive pooling": (IMAGE, [L.AdaptiveAveragePooling2D(3)]),
    "antialiased and cubic resizing": (IMAGE, [L.Resizing(7, 5), L.UpSampling2D(2, interpolation="bicubic")]),
    "masked average": ((13,), [L.Embedding(10, 4, mask_zero=True), L.GlobalAveragePooling1D()]),
    "layer for each moment": (SEQUENCE, [L.TimeDistributed(L.Dense(3)), L.TimeDistributed(L.BatchNormalization())]),
    "dense along two axes": (SEQUENCE, [L.EinsumDense("abc,bcd->ad", 3)]),
}


@pytest.mark.parametrize("name", MODELS)
def test_replayed_model_loss_and_gradients_match_tensorflow(name: str) -> None:
    shape, layers = MODELS[name]
    check(keras.Sequential([L.Input(shape, dtype="int32" if "masked" in name else "float32"), *layers]))


@pytest.mark.parametrize(
    "layers",
    [
        [L.Conv2D(4, 3), L.BatchNormalization(), L.ReLU(), L.Dropout(0.2)],
        [L.Conv2D(4, 3, activity_regularizer="l2", kernel_regularizer="l2")],
        # Normalizing three examples magnifies rounding errors for some random weights.
        [
            L.Flatten(),
            L.Dense(6, kernel_initializer=keras.initializers.GlorotUniform(1), activity_regularizer="l1"),
            L.BatchNormalization(),
        ],
    ],
    ids=["batch normalization", "penalties", "penalty of a flat layer"],
)
def test_padding_of_a_short_batch_does_not_affect_loss_or_gradients(layers: list[Any]) -> None:
    check(keras.Sequential([L.Input(IMAGE), *layers]), real=3)


def test_attention_has_the_gradients_of_tensorflow() -> None:
    check(model_of(SEQUENCE, lambda x: L.MultiHeadAttention(2, 3, dropout=0.1)(x, x, use_causal_mask=True)))


def test_frozen_weights_get_no_gradient() -> None:
    model = keras.Sequential([L.Input(VECTOR), L.Dense(4, trainable=False), L.Dense(3)])
    assert check(model) == {2, 3}


def test_missing_rules_reports_all_unsupported_operations_at_once() -> None:
    model = model_of(
        (8, 8, 3),
        lambda x: keras.ops.while_loop(lambda y: True, lambda y: (y,), (L.RandomHue(0.1)(L.Conv2D(3, 3)(x)),))[0],
    )
    found = missing_rules(program_of(model))
    assert {error.operation for error in found} == {"RGBToHSV", "HSVToRGB", "StatelessWhile"}
    assert any("random_hue" in error.layer for error in found)


def test_missing_rules_is_empty_for_a_supported_model() -> None:
    model = keras.Sequential([L.Input(IMAGE), L.BatchNormalization(), L.Conv2D(3, 3), L.Flatten(), L.Dense(2)])
    assert missing_rules(program_of(model)) == []
