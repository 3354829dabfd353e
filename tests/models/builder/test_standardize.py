"""A model that is built with statistics takes raw values, as a file and back in Keras."""

from __future__ import annotations

import numpy as np
import pytest

import fleetfed
from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]

X = np.random.default_rng(0).normal((1013, -40, 0, 7), (10, 5, 0.001, 0), (64, 4)).astype(np.float32)
STANDARD = (X - X.mean(axis=0, dtype=float)) / (*X.std(axis=0)[:3], 1)


def compiled(layers, loss="mse"):
    import keras

    model = keras.Sequential([keras.Input((4,)), *layers(keras.layers)])
    model.compile("adam", loss)
    return model


@pytest.mark.parametrize(
    ("layers", "loss"),
    [
        (lambda k: [k.Dense(8, "relu"), k.Dense(3, "softmax")], "sparse_categorical_crossentropy"),
        (lambda k: [k.Dense(8, "tanh"), k.Dense(1, "sigmoid")], "binary_crossentropy"),
        (lambda k: [k.Dense(8), k.BatchNormalization(), k.Dense(1)], "mse"),
        (lambda k: [k.Dense(2, "relu"), k.Dense(4)], "mse"),
    ],
)
def test_standardized_model_and_its_keras_export_accept_raw_inputs(tmp_path, layers, loss):
    import keras

    model = compiled(layers, loss)
    expected = np.asarray(model(STANDARD))
    run = fleetfed.build(model, standardize=fleetfed.statistics([X[:20], X[20:]]))
    np.testing.assert_array_equal(model(STANDARD), expected, "the model itself is unchanged")
    assert run.card.autoencoder == (expected.shape == X.shape)
    if run.card.autoencoder:
        expected = expected * run.card.inputs[0].std + run.card.inputs[0].mean
    run.to_keras(model).save(tmp_path / "raw.keras")
    for found in (run.predict(X), keras.models.load_model(tmp_path / "raw.keras")(X)):
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    ("layers", "features", "problem"),
    [
        (lambda k: [k.Dense(1)], 3, "have 3 features"),
        (lambda k: [k.Rescaling(0.001), k.Dense(1)], 4, "already rescales"),
        (lambda k: [k.Embedding(9, 2), k.Flatten(), k.Dense(1)], 4, "token IDs"),
        (lambda k: [k.Dense(4, "relu")], 4, "negative values"),
    ],
)
def test_a_model_that_cannot_use_the_statistics_is_rejected(layers, features, problem):
    with pytest.raises(ConfigError, match=problem):
        fleetfed.build(compiled(layers), standardize=fleetfed.statistics([X[:, :features]]))
