"""The builder sees whether a model rescales its input, however the model does that."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Scaling

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]

FRONTS = {
    "nothing": (lambda _, x: x, Scaling.NONE),
    "pooling": (lambda layers, x: layers.AveragePooling2D(4)(x), Scaling.NONE),
    "to -1..1": (lambda _, x: 2 * x - 1, Scaling.NONE),
    "standardized": (lambda layers, x: layers.Normalization(mean=0.45, variance=0.05)(x), Scaling.NONE),
    "layer": (lambda layers, x: layers.Rescaling(1 / 127.5, -1)(layers.RandomFlip()(x)), Scaling.RAW),
    "arithmetic": (lambda _, x: x / 255, Scaling.RAW),
    "lambda": (lambda layers, x: layers.Lambda(lambda v: v / 16)(x), Scaling.RAW),
    "mean alone": (lambda _, x: x - 120, Scaling.RAW),
    "adapted": (lambda layers, x: layers.Normalization(mean=120, variance=3600)(x), Scaling.RAW),
    "unequal": (lambda layers, x: layers.Normalization(mean=[0, 1000], variance=[1, 100])(x), Scaling.OTHER),
    "batch normalization": (lambda layers, x: layers.BatchNormalization()(x), Scaling.OTHER),
    "layer normalization": (lambda layers, x: layers.LayerNormalization()(x), Scaling.OTHER),
}


def model_with(front):
    import keras

    x = keras.Input((8, 8, 2))
    features = keras.layers.Flatten()(keras.layers.Conv2D(2, 2)(FRONTS[front][0](keras.layers, x)))
    return keras.Model(x, keras.layers.Dense(3, activation="softmax")(features), name="model")


@pytest.mark.parametrize("front", FRONTS)
def test_input_scaling_is_detected_from_layers_before_the_first_weights(front):
    from fleetfed.models.builder.interface import read_interface
    from fleetfed.models.builder.scaling import find_scalings

    assert find_scalings(read_interface(model_with(front))) == [FRONTS[front][1]]


def test_uint8_inputs_are_not_scaled_if_the_model_rescales_them():
    from fleetfed.models import builder

    x = np.full((2, 8, 8, 2), 200, np.uint8)
    data = load(DataConfig(), builder.build(model_with("arithmetic")).card, arrays=(x, [0, 1]))
    np.testing.assert_array_equal(data.batch(np.arange(2))[0], x)


@pytest.mark.parametrize(
    ("rescales", "is_trained", "input_range", "white"),
    [(True, True, None, 255), (False, False, None, 1), (False, True, (-128, 127), 127), (False, True, None, None)],
)
def test_pictures_follow_a_rescaling_layer_and_a_trained_base_without_one_needs_a_range(
    rescales, is_trained, input_range, white
):
    import keras

    from fleetfed.models import builder

    layers = keras.layers
    base = layers.Conv2D(4, 2, bias_initializer="random_normal" if is_trained else "zeros")
    front = [layers.Rescaling(1 / 127.5, -1)] if rescales else []
    model = keras.Sequential([keras.Input((4, 4, 3)), *front, base, layers.Flatten(), layers.Dense(3, "softmax")])
    card, arrays = builder.build(model, input_range=input_range).card, (np.full((2, 4, 4, 3), 255, np.uint8), [0, 1])
    if white is None:
        with pytest.raises(DataError, match="--input-range"):
            load(DataConfig(), card, arrays=arrays)
    else:
        assert load(DataConfig(), card, arrays=arrays).batch(np.arange(2))[0] == pytest.approx(white)
