import math

import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights, split_weights

PARAMETERS = {
    "digits": 6_090,
    "fedkeeper_cnn": 582_026,
    "fedkeeper_dense": 397_510,
    "flox_cnn": 34_826,
    "wrist": 18_622,
}
SHAPES = {
    "digits": ((8, 8, 1), 10),
    "fedkeeper_cnn": ((28, 28, 1), 10),
    "fedkeeper_dense": ((28, 28, 1), 10),
    "flox_cnn": ((28, 28, 1), 10),
    "wrist": ((128, 3), 14),
}
HIDDEN_INPUTS = {"fedkeeper_cnn": 1024, "fedkeeper_dense": 784}
"""Rows of the kernels that are kept in parts."""


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_every_built_in_model_loads_with_the_documented_size(name):
    made = zoo.load(name)
    assert made.card.parameters == PARAMETERS[name]
    assert (made.card.input_shape, made.card.classes) == SHAPES[name]
    assert len(made.data) == made.card.file_bytes
    with Model(made.data, made.card) as model:
        scores = model.infer(np.zeros((2, *made.card.input_shape), dtype=np.float32))
    assert scores.shape == (2, made.card.classes)
    assert np.allclose(scores.sum(axis=1), 1, atol=1e-5)


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_no_signature_declares_a_scalar_input(name):
    """LiteRT's aarch64 wheels overwrite the heap when they resize an input without an axis."""
    interpreter = make_interpreter(model_content=zoo.load(name).data)
    for signature in interpreter.get_signature_list():
        inputs = interpreter.get_signature_runner(signature).get_input_details()
        assert [key for key, details in inputs.items() if not len(details["shape"])] == [], signature


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_initial_weights_are_glorot_uniform_and_biases_are_zero(name):
    card = zoo.load_card(name)
    parts = split_weights(zoo.initial_weights(card, 3), card.table)
    for slot, values in zip(card.tensors, parts, strict=True):
        if "/bias" in slot.name:
            assert not values.any()
            continue
        *field, inputs, outputs = slot.shape
        if "[" in slot.name:
            inputs = HIDDEN_INPUTS[name]
        limit = math.sqrt(6 / (math.prod(field) * (inputs + outputs)))
        assert np.abs(values).max() <= limit
        assert np.abs(values).max() > 0.9 * limit
        assert abs(values.mean()) < 5 * limit / math.sqrt(3 * values.size)
        assert values.std() == pytest.approx(limit / math.sqrt(3), rel=0.25)


def test_built_in_model_file_is_deterministic_per_seed():
    assert zoo.load("wrist", seed=1) == zoo.load("wrist", seed=1)
    assert zoo.load("wrist", seed=1).data != zoo.load("wrist", seed=2).data
    # Pinned: everyone who names a seed means these weights.
    flat = zoo.initial_weights(zoo.load_card("digits"), 0)
    assert flat[:3].tolist() == [0.054244909435510635, -0.0911780446767807, -0.18180157244205475]


def test_shipped_model_has_the_initial_weights_of_seed_zero():
    made = zoo.load("digits")
    assert made.data == zoo._read("digits.tflite")
    assert np.array_equal(read_weights(made.data, made.card.table), zoo.initial_weights(made.card, 0))


def test_unknown_built_in_model_name_is_rejected():
    with pytest.raises(ConfigError, match="choose one of: digits, fedkeeper_cnn"):
        zoo.load("resnet")
    with pytest.raises(ConfigError, match="there is no built-in model"):
        zoo.load("../digits")
