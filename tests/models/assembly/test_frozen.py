"""Weights that no device trains take little room, and nobody sends them."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.shared.model.runtime.interpreter import Model, Sgd

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(scope="module")
def model():
    import keras

    keras.utils.set_random_seed(1)
    base = keras.Sequential(
        [
            keras.Input((8, 8, 3)),
            keras.layers.Conv2D(48, 3, activation="relu"),
            keras.layers.Conv2D(48, 3, activation="relu"),
            keras.layers.GlobalAveragePooling2D(),
        ],
        name="base",
    )
    base.trainable = False
    return keras.Sequential([base, keras.layers.Dense(3, activation="softmax", name="head")], name="frozen")


@pytest.mark.parametrize(("kind", "part"), [("float32", 1.0), ("float16", 0.7), ("int8", 0.5)])
def test_frozen_base_in_reduced_precision_shrinks_the_file_and_still_trains(model, kind, part):
    from fleetfed.models.builder import build

    built = build(model, batch_size=4, frozen=kind)
    base = 4 * sum(int(np.prod(weight.shape)) for weight in model.layers[0].weights)
    assert len(built.data) < 30_000 + part * base
    assert [slot.name for slot in built.card.tensors] == ["head/kernel", "head/bias"]
    x = np.random.default_rng(0).normal(size=(4, 8, 8, 3)).astype(np.float32)
    with Model(built.data, built.card) as file:
        assert np.abs(file.infer(x) - np.asarray(model(x))).max() < 1e-2
        assert file.train_epoch(x, np.zeros(4, np.int32), optimizer=Sgd(), order=np.arange(4)) > 0
