"""Tracing a model reports each problem together with its remedy."""

from __future__ import annotations

import re

import pytest
from fleetfed_testing.replayed_models import MARKS, L, keras

from fleetfed.models.assembly.problems import CannotBuildError
from fleetfed.models.builder.precision import computing_in
from fleetfed.models.builder.programs import trace_model

pytestmark = MARKS


def free():
    return keras.Sequential([keras.Input((None, 3)), L.LSTM(4), L.Dense(3, activation="softmax")])


def swapped():
    convolution = L.Conv2D(4, 3, data_format="channels_first")
    return keras.Sequential([keras.Input((3, 8, 8)), convolution, L.Flatten(), L.Dense(2, "softmax")])


def spectral():
    return keras.Sequential([keras.Input((5,)), L.SpectralNormalization(L.Dense(4)), L.Dense(3, activation="softmax")])


def quantized():
    base = keras.Sequential([keras.Input((5,)), L.Dense(4)])
    base.quantize("int8")
    base.trainable = False
    return keras.Sequential([keras.Input((5,)), base, L.Dense(3, activation="softmax")])


def stateful():
    return keras.Sequential([keras.Input(batch_shape=(8, 5, 2)), L.LSTM(4, stateful=True), L.Dense(3)])


class Own(keras.Sequential):  # type: ignore[misc]  # Keras has no types.
    def train_step(self, data):
        raise AssertionError


def own_step():
    return Own([keras.Input((5,)), L.Dense(3, activation="softmax")])


def text():
    inputs = keras.Input((1,), dtype="int64")
    x = L.Embedding(9, 2)(L.Hashing(9)(inputs))
    return keras.Model(inputs, L.Dense(3, activation="softmax")(L.Flatten()(x)))


class Whitened(L.Layer):  # type: ignore[misc]  # Keras has no types.
    def call(self, x):
        return keras.ops.cholesky(x)


def whitened():
    return keras.Sequential([keras.Input((4, 4)), Whitened(), L.Flatten(), L.Dense(3, activation="softmax")])


def precise():
    return keras.Sequential([keras.Input((5,)), L.Dense(3, activation="softmax", dtype="float64")])


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (free, "give it a fixed shape"),
        (swapped, "channels_last"),
        (spectral, "SpectralNormalization.*MaxNorm"),
        (quantized, "quantized to int8.*--frozen int8"),
        (whitened, "layer .*whitened uses Cholesky, which devices cannot compute.*move it into preprocessing"),
        (precise, "weights of type float64"),
        (stateful, "stateful=False"),
        (own_step, "custom train_step.*--loss mse"),
        (text, "cannot compute.*move it into preprocessing"),
    ],
    ids=lambda value: getattr(value, "__name__", None),
)
def test_unsupported_model_error_suggests_an_alternative(make, expected):
    model = make()
    with pytest.raises(CannotBuildError) as raised, computing_in(model, "float32"):
        trace_model(model, batch=2)
    assert re.search(expected, " ".join(map(str, raised.value.problems)))
