import numpy as np
import pytest

import fleetfed
from fleetfed.models import zoo
from fleetfed.models.export.compare import predict
from fleetfed.models.export.keras_model import save_keras
from fleetfed.shared.errors import ConfigError

pytestmark = pytest.mark.tensorflow


@pytest.mark.parametrize("name", ["digits", "fedkeeper_dense"])
def test_the_keras_model_has_the_trained_weights(tmp_path, name):
    import keras

    ready = zoo.load(name, seed=5)
    save_keras(f"fleetfed.models.zoo.models:{name}", ready.data, ready.card, tmp_path / "trained.keras")
    model = keras.models.load_model(tmp_path / "trained.keras", compile=False)
    x = np.random.default_rng(3).uniform(size=(4, *ready.card.input_shape)).astype(np.float32)
    assert np.allclose(model.predict(x, verbose=0), predict(ready.data, x), atol=1e-5)


def test_keras_export_rejects_a_mismatched_architecture(tmp_path):
    ready = zoo.load("digits")
    with pytest.raises(ConfigError, match="the Keras model has no matching weight"):
        save_keras("fleetfed.models.zoo.models:wrist", ready.data, ready.card, tmp_path / "trained.keras")
    assert not list(tmp_path.iterdir())


def test_to_keras_assigns_weights_by_order_and_preserves_frozen_layers():
    import keras

    def make(layers=1):
        frozen = [keras.layers.Dense(3, trainable=False), keras.layers.BatchNormalization(trainable=False)]
        trained = [keras.layers.BatchNormalization(), *(keras.layers.Dense(3) for _ in range(layers))]
        return keras.Sequential([keras.Input((3,)), *frozen, *trained])

    first, second = make(), make()
    first.set_weights([each + 1 for each in first.get_weights()])
    run, before = fleetfed.build(first, loss="mse"), second.get_weights()
    expected = [*before[:6], *first.get_weights()[6:]]
    assert all(map(np.array_equal, run.to_keras(second).get_weights(), expected))
    with pytest.raises(ConfigError, match="no matching weight"):
        run.to_keras(make(layers=2))
