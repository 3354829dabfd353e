"""Covers whole models as people write them, some from the benchmarks: built, then trained as on a device."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fleetfed.shared.model.runtime.interpreter import Adam, Model

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


def flowers() -> Any:
    """TensorFlow's "Image classification" (tensorflow.org/tutorials/images/classification), made small."""
    import keras
    from keras import layers

    changes = [layers.RandomFlip("horizontal"), layers.RandomRotation(0.1), layers.RandomZoom(0.1)]
    model = keras.Sequential(
        [
            keras.Input((20, 20, 3)),
            keras.Sequential(changes),
            layers.Rescaling(1.0 / 255),
            layers.Conv2D(8, 3, padding="same", activation="relu"),
            layers.MaxPooling2D(),
            layers.Dropout(0.2),
            layers.Flatten(),
            layers.Dense(5, name="outputs"),
        ]
    )
    model.compile(optimizer="adam", loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def patients() -> Any:
    """Keras's "Structured data classification" (keras.io/examples/structured_data), with a loss as on Kaggle."""
    import keras
    from keras import layers, ops

    def focal_loss(y: Any, output: Any) -> Any:
        right = y * output + (1 - y) * (1 - output)
        return -ops.mean(ops.square(1 - right) * ops.log(right + 1e-7))

    age, thal = keras.Input((1,), name="age"), keras.Input((2,), dtype="int64", name="thal")
    sex = keras.Input((1,), dtype="int64", name="sex")
    scale = layers.Normalization(mean=50, variance=100)
    lookup = layers.IntegerLookup(vocabulary=[1, 2], output_mode="one_hot")
    parts = [scale(age), layers.CategoryEncoding(4, output_mode="multi_hot")(thal), lookup(sex)]
    x = layers.Dense(16, activation="relu")(layers.Concatenate()(parts))
    model = keras.Model({"age": age, "thal": thal, "sex": sex}, layers.Dense(1, activation="sigmoid")(x))
    model.compile(optimizer="adam", loss=focal_loss, metrics=["accuracy"])
    return model


@pytest.mark.parametrize(
    "make",
    [
        *(pytest.param(each, marks=pytest.mark.smoke) for each in (patients, "auto_mpg", "tensorflow_on_device")),
        *(flowers, "edge_impulse_motion", "sonar", "wide_and_deep"),
    ],
    ids=lambda make: getattr(make, "__name__", make),
)
def test_a_built_model_learns(make: Any) -> None:
    from bench.support.architectures import ARCHITECTURES
    from fleetfed.models.builder import build

    made = ARCHITECTURES[make]() if isinstance(make, str) else make()
    built = build(made, batch_size=8, name="model")
    rng = np.random.default_rng(0)
    x: Any = np.empty(8, [(each.name, each.dtype, each.shape) for each in built.card.inputs])
    for each in built.card.inputs:
        x[each.name] = (
            rng.integers(0, 4, (8, *each.shape)) if each.dtype == "int32" else rng.normal(size=x[each.name].shape)
        )
    if len(built.card.inputs) == 1:
        x = x[built.card.inputs[0].name]
    y = rng.integers(0, 2, (8, *(built.card.output.target_shape or ()))).astype(
        np.int32 if built.card.classes else np.float32
    )
    with Model(built.data, built.card) as model:
        losses = [model.train_epoch(x, y, optimizer=Adam(lr=0.01), order=np.arange(8)) for _ in range(20)]
    assert np.mean(losses[-5:]) < 0.9 * np.mean(losses[:5])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mlperf_resnet8", "eegnet"])
def test_a_model_with_batch_normalization_builds_after_training_on_raw_units(name: str) -> None:
    from bench.support.architectures import ARCHITECTURES
    from bench.training.models import build_trained

    assert build_trained(ARCHITECTURES[name]) == ""
