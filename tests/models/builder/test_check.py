"""All that keeps a model from being built is said at once, each with what to do instead, and nothing is converted."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("no_build_cache")]

MODELS = """
import keras
layers = keras.layers

class Spectrum(layers.Layer):
    def call(self, x):
        return keras.ops.fft2((x, x))[0]

def good():
    return keras.Sequential([keras.Input((5,)), layers.Dense(3, activation="softmax")])

def bad():
    x = inputs = keras.Input((8, 8, 1))
    x = layers.Conv2D(4, 3, padding="same")(x)
    x = Spectrum()(x)
    x = layers.SpectralNormalization(layers.Dense(4))(x)
    return keras.Model(inputs, layers.Dense(3)(layers.Flatten()(x)))
"""


@pytest.fixture
def problems(tmp_path, monkeypatch):
    from fleetfed.models.builder import check, convert

    def no_conversion(*_):
        raise AssertionError("a check converts nothing")

    monkeypatch.setattr(convert, "_run_converter", no_conversion)
    (tmp_path / "nets.py").write_text(MODELS)
    return lambda name, **options: [str(each) for each in check(f"{tmp_path}/nets.py:{name}", **options)]


def test_check_reports_no_problems_for_a_valid_model(problems):
    assert problems("good") == []


def test_check_reports_all_problems_of_a_model_at_once(problems):
    found = problems("bad")
    for expected in ("was not compiled", "loss='mse'", "FFT2D", "freeze that layer", "vector_u itself"):
        assert any(expected in problem for problem in found), (expected, found)
    assert len(problems("bad", loss="mse")) == len(found) - 1
