"""All that keeps a model from being built is said at once, each with what to do instead, and nothing is converted."""

from __future__ import annotations

import re

import pytest

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]

MODELS = """
import keras
layers = keras.layers

class Spectrum(layers.Layer):
    def call(self, x):
        return keras.ops.fft2((x, x))[0]

class Restless(layers.Layer):
    def call(self, x):
        return x + keras.random.normal(keras.ops.shape(x), seed=7)

def good():
    return keras.Sequential([keras.Input((5,)), layers.Dense(3, activation="softmax")])

def bad():
    x = inputs = keras.Input((8, 8, 1))
    x = layers.Conv2D(4, 3, padding="same")(x)
    x = Spectrum()(x)
    x = layers.SpectralNormalization(layers.Dense(4))(x)
    return keras.Model(inputs, layers.Dense(3)(layers.Flatten()(x)))

def free():
    return keras.Sequential([keras.Input((None, 3)), layers.LSTM(4), layers.Dense(3, activation="softmax")])

def swapped():
    convolution = layers.Conv2D(4, 3, data_format="channels_first")
    return keras.Sequential([keras.Input((3, 8, 8)), convolution, layers.Flatten(), layers.Dense(2, "softmax")])

def restless():
    return keras.Sequential([keras.Input((5,)), Restless(), layers.Dense(3, activation="softmax")])

def two():
    inputs = keras.Input((5,))
    return keras.Model(inputs, [layers.Dense(3)(inputs), layers.Dense(2)(inputs)])

def stateful():
    return keras.Sequential([keras.Input(batch_shape=(8, 5, 2)), layers.LSTM(4, stateful=True), layers.Dense(3)])

class Own(keras.Sequential):
    def train_step(self, data):
        raise AssertionError

def own_step():
    return Own([keras.Input((5,)), layers.Dense(3, activation="softmax")])

def text():
    inputs = keras.Input((1,), dtype="int64")
    x = layers.Embedding(9, 2)(layers.Hashing(9)(inputs))
    return keras.Model(inputs, layers.Dense(3, activation="softmax")(layers.Flatten()(x)))

class Whitened(layers.Layer):
    def call(self, x):
        return keras.ops.cholesky(x)

def whitened():
    return keras.Sequential([keras.Input((4, 4)), Whitened(), layers.Flatten(), layers.Dense(3, activation="softmax")])

def precise():
    return keras.Sequential([keras.Input((5,)), layers.Dense(3, activation="softmax", dtype="float64")])
"""


@pytest.fixture
def problems(tmp_path, monkeypatch):
    from fleetfed.models.builder import check, convert

    def no_conversion(*_):
        raise AssertionError("a check converts nothing")

    monkeypatch.setattr(convert, "_run_converter", no_conversion)
    (tmp_path / "nets.py").write_text(MODELS)
    return lambda name, **options: [str(each) for each in check(f"{tmp_path}/nets.py:{name}", **options)]


def test_a_good_model_has_no_problems(problems):
    assert problems("good") == []


def test_everything_is_said_at_once(problems):
    found = problems("bad")
    for expected in ("was not compiled", "loss='mse'", "FFT2D", "freeze that layer", "vector_u itself"):
        assert any(expected in problem for problem in found), (expected, found)
    assert len(problems("bad", loss="mse")) == len(found) - 1


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("free", "give it a fixed shape"),
        ("swapped", "channels_last"),
        ("restless", "random numbers during inference"),
        ("two", "2 outputs"),
        ("whitened", "layer .*whitened uses Cholesky, which devices cannot compute.*move it into preprocessing"),
        ("precise", "weights of type float64"),
        ("stateful", "stateful=False"),
        ("own_step", "custom train_step.*--loss mse"),
        ("text", "cannot compute.*move it into preprocessing"),
    ],
)
def test_what_to_do_instead_is_named(problems, name, expected):
    assert re.search(expected, " ".join(problems(name)))
