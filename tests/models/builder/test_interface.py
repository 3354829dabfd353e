"""What a model takes is read from the model, whatever it was made of; what is not fixed is rejected."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


def read(model):
    from fleetfed.models.builder.interface import read_interface

    return read_interface(model)


def test_several_inputs_keep_their_names_and_types():
    import keras

    inputs = [
        keras.Input((4,), name="motion"),
        keras.Input((3,), dtype="int64", name="w"),
        keras.Input((2,), name="a b"),
    ]
    parts = [keras.layers.Embedding(9, 2)(inputs[1]), *(keras.layers.Dense(2)(each) for each in (inputs[0], inputs[2]))]
    output = keras.layers.Concatenate()([keras.layers.Flatten()(part) for part in parts])
    found = read(keras.Model(inputs, output)).inputs
    assert [(each.name, each.shape, each.dtype) for each in found] == [
        ("motion", (4,), "float32"),
        ("input_w_1", (3,), "int32"),
        ("a_b", (2,), "float32"),
    ]


def test_inputs_without_a_name_are_numbered():
    import keras

    left, right = keras.Input((2,)), keras.Input((2,))
    found = read(keras.Model([left, right], keras.layers.Dense(1)(left - right))).inputs
    assert [each.name for each in found] == ["input_0", "input_1"]


def test_dict_inputs_are_routed_to_the_matching_model_inputs():
    import keras

    first, second = keras.Input((2,), name="first"), keras.Input((2,), name="second")
    model = keras.Model({"b": first, "a": second}, keras.layers.Dense(1)(first - 2 * second))
    interface = read(model)
    feeds = {"first": np.ones((1, 2), np.float32), "second": np.zeros((1, 2), np.float32)}
    output = interface.call([feeds[each.name] for each in interface.inputs], training=False)
    np.testing.assert_allclose(output, model({"b": feeds["first"], "a": feeds["second"]}))


def test_unsupported_inputs_are_rejected_with_all_reasons_at_once():
    import keras

    texts, free = keras.Input((2,), dtype="string", name="texts"), keras.Input((None, 3), name="free")
    model = keras.Model([texts, free], keras.layers.Dense(2)(free))
    with pytest.raises(ConfigError, match=r"'texts' takes string(.|\n)*'free' has the shape \(None, 3\)"):
        read(model)
    with pytest.raises(ConfigError, match="Input layer"):
        read(keras.Sequential([keras.layers.Dense(3)]))
    with pytest.raises(ConfigError, match="expected a Keras model"):
        read("model")
