"""A model that is built with statistics takes raw values, as a file and back in Keras."""

from __future__ import annotations

import numpy as np
import pytest

import fleetfed
from fleetfed.device import Examples
from fleetfed.models.export.compare import Comparison, predict
from fleetfed.models.export.integer import make_integer_file
from fleetfed.shared.errors import ConfigError
from tests.device.training.test_anomaly import release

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
    rounded = predict(make_integer_file(run.model, run.card, X), STANDARD)
    assert np.abs(rounded - expected).mean() < 0.1 * expected.std(), "only the int8 export takes standardized values"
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


def test_standardized_autoencoder_detects_a_fault_in_a_quiet_feature(tmp_path):
    import keras

    # Two sensors measure the same speed in rpm, and two the same vibration in g.
    rng = np.random.default_rng(0)
    standard = rng.normal(size=(7, 400, 2)).repeat(2, axis=2) + rng.normal(0, 0.05, (7, 400, 4))
    normal, faulty, *devices = (standard * (100, 100, 0.01, 0.01) + (1500, 1500, 0.05, 0.05)).astype(np.float32)
    faulty[:, 3] += 0.005
    keras.utils.set_random_seed(0)
    model = compiled(lambda k: [k.Dense(2), k.Dense(4)])
    model.compile(keras.optimizers.Adam(0.01), "mse")
    run = fleetfed.simulate(fleetfed.build(model, standardize=fleetfed.statistics(devices)), devices, rounds=20)
    Examples(tmp_path).extend(devices[0])
    current = release(tmp_path, run.model, run.card)
    auc = (current.anomaly(faulty).error[:, None] > current.anomaly(normal).error).mean()
    assert auc > 0.999
    assert current.anomaly(faulty).is_anomaly.mean() > 0.95
    assert current.anomaly(normal).is_anomaly.mean() < 0.1
    comparison = Comparison(tmp_path, run.card)
    rounded = comparison.score(make_integer_file(run.model, run.card, comparison.x), standardized=True)
    assert rounded.value == pytest.approx(np.abs(run.predict(normal) - normal).mean(), rel=0.3)
