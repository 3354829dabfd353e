"""The builder finds a frozen base wherever caching it is right. Every build compares its gradients with Keras."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.replayed_models import MARKS, keras

from fleetfed.models.builder import build, diagnose
from fleetfed.models.builder.base import find_base
from fleetfed.models.builder.programs import trace_model

pytestmark = MARKS
L = keras.layers
IMAGE = (16, 16, 3)


def frozen(*layers):
    for layer in layers:
        layer.trainable = False
    return layers


def convolutions(*between):
    return frozen(L.Conv2D(32, 3), L.BatchNormalization(), L.ReLU(), *between, L.Conv2D(32, 3, 2, activation="relu"))


def classifier(*layers, shape=IMAGE, classes=3):
    return keras.Sequential([keras.Input(shape), *layers, L.GlobalAveragePooling2D(), L.Dense(classes, "softmax")])


def nested():
    base = keras.Sequential([keras.Input(IMAGE), *convolutions(), L.GlobalAveragePooling2D()])
    head = [L.Dropout(0.2), L.BatchNormalization(), L.Dense(3, "softmax")]
    return keras.Sequential([keras.Input(IMAGE), L.Rescaling(0.5), base, *head])


def skips():
    x = keras.Input(IMAGE)
    early = L.Conv2D(4, 3, padding="same", trainable=False)(L.Conv2D(32, 3, padding="same", trainable=False)(x))
    late = L.Conv2D(8, 3, 2, padding="same", trainable=False)(early)
    model = keras.Model(x, L.Conv2D(3, 1)(L.Concatenate()([L.UpSampling2D()(late), early])))
    model.compile(loss="mse")
    return model


def two_inputs():
    image, table = keras.Input(IMAGE, name="image"), keras.Input((2,), name="table")
    features = keras.Sequential([*convolutions(), L.GlobalAveragePooling2D()])(image)
    return keras.Model([image, table], L.Dense(3, "softmax")(L.Concatenate()([features, L.Dense(4)(table)])))


def masked_tokens():
    base = frozen(L.Embedding(20, 32, mask_zero=True), L.GRU(64, return_sequences=True))
    return keras.Sequential([keras.Input((10,), dtype="int32"), *base, L.Dense(3, "softmax")])


def attention():
    x = keras.Input((12, 64))
    hidden = x + (layer := L.MultiHeadAttention(4, 32))(x, x)
    layer.trainable = False
    hidden = L.Dense(64, trainable=False)(L.Dense(256, "gelu", trainable=False)(hidden))
    return keras.Model(x, L.Dense(3, "softmax")(L.Flatten()(L.LayerNormalization()(hidden))))


def dense():
    base = frozen(L.Dense(400, use_bias=False), L.BatchNormalization(), L.ReLU(), L.Dense(100, "relu"))
    return keras.Sequential([keras.Input((300,)), *base, L.Dense(3, "softmax")])


def partly_unfrozen():
    return classifier(*convolutions(), L.Conv2D(4, 3), *frozen(L.BatchNormalization()))


class Doubled(L.Layer):  # type: ignore[name-defined,misc]
    def call(self, x, training=False):
        return x * (2.0 if training else 1.0)


@pytest.mark.parametrize(
    ("make", "size", "inputs"),
    [
        (nested, 32, ()),
        (skips, 16 * 16 * 4 + 8 * 8 * 8, ("x",)),
        (two_inputs, 32, ("table",)),
        (masked_tokens, 10 * 64, ("x",)),
        (attention, 12 * 64 + 12, ()),  # with a statistic of the trained normalization
        (dense, 100, ()),
        (partly_unfrozen, 6 * 6 * 32, ()),
    ],
)
def test_frozen_start_gets_a_signature_and_its_weights_are_stored_once(make, size, inputs):
    keras.utils.set_random_seed(1)
    built = build(model := make(), batch_size=4)
    assert built.card.features
    assert (built.card.features.size, built.card.features.inputs) == (size, inputs)
    assert len(built.data) < 4 * model.count_params() + 60_000


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: classifier(L.RandomFlip(), *convolutions()), "random_flip"),
        (lambda: classifier(L.GaussianNoise(0.1), *convolutions()), "is random in training"),
        (lambda: classifier(*convolutions(L.Dropout(0.1))), "dropout"),
        (lambda: classifier(*convolutions(), L.Conv2D(1, 1), shape=(200, 200, 3)), "the limit is 1,048,576"),
        (lambda: classifier(*frozen(L.Conv2D(2, 1))), "no longer than reading"),
        (lambda: classifier(*convolutions(), L.Conv2D(512, 3)), "small part"),
        (lambda: classifier(L.Lambda(lambda x: x / keras.ops.max(x)), *convolutions()), "other examples"),
        (lambda: classifier(Doubled(), *convolutions()), "training and inference"),
    ],
)
def test_base_is_not_cached_where_that_is_wrong_or_useless_and_the_reason_is_given(make, reason):
    base, verdict = find_base(trace_model(make(), batch=2))
    assert base is None
    assert reason in verdict


def test_frozen_layers_after_a_trained_one_are_not_a_base():
    assert find_base(trace_model(classifier(L.Rescaling(2), L.Conv2D(3, 1), *convolutions()), batch=2)) == (None, "")


def test_base_with_late_dropout_is_cached_up_to_the_dropout():
    model = classifier(*convolutions(), *frozen(L.Dropout(0.1, name="late"), L.Conv2D(4, 3)))
    base, verdict = find_base(trace_model(model, batch=2))
    assert base
    assert base.size == 6 * 6 * 32
    assert "late" in verdict


def test_base_with_dropout_is_cached_if_it_is_called_in_inference_mode():
    x, base = keras.Input(IMAGE), keras.Sequential([*convolutions(L.Dropout(0.1)), L.GlobalAveragePooling2D()])
    model = keras.Model(x, L.Dense(3, "softmax")(base(x, training=False)))
    assert find_base(trace_model(model, batch=2))[1].endswith("cache 128 bytes per example")


def test_check_reports_the_bytes_that_devices_cache():
    facts = diagnose(f"{__file__}:nested").facts
    assert facts["frozen_base"] == "runs once per example, and devices cache 128 bytes per example"


def test_hash_changes_with_the_weights_and_precision_of_the_base_but_not_with_the_head():
    layers = convolutions()

    def sha256(classes=3, **options):
        features = build(classifier(*layers, classes=classes), **options).card.features
        assert features
        return features.sha256

    first = sha256()
    assert first == sha256(classes=5, batch_size=2) != sha256(frozen="int8")
    layers[-1].bias.assign(np.eye(32)[0])
    assert first != sha256()
