"""Make ``task_<name>.tflite.zst`` and ``.card``: a tiny model of each task, for tests that run without TensorFlow.

.venv-tf/bin/python tests/vectors/make_task_models.py [NAME ...]
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import keras
from keras import layers

from fleetfed.models.builder.build import build
from fleetfed.shared.model.card import Scaling
from fleetfed.shared.wire import compression


def number() -> keras.Model:
    """Two inputs, one of them a category, and a number to learn."""
    x, place = keras.Input((3,), name="x"), keras.Input((1,), dtype="int32", name="place")
    hidden = layers.Concatenate()([x, layers.Flatten()(layers.Embedding(4, 2)(place))])
    return _compiled([x, place], layers.Dense(1)(layers.Dense(16, activation="relu")(hidden)), "mse")


def autoencoder() -> keras.Model:
    """Six values through two."""
    x = keras.Input((6,))
    return _compiled(x, layers.Dense(6)(layers.Dense(2)(x)), "mse")


def binary() -> keras.Model:
    """Two classes with one sigmoid."""
    x = keras.Input((3,))
    return _compiled(
        x, layers.Dense(1, activation="sigmoid")(layers.Dense(8, activation="relu")(x)), "binary_crossentropy"
    )


def labels() -> keras.Model:
    """Any of three classes at once."""
    x = keras.Input((4,))
    hidden = layers.Dense(12, activation="relu")(x)
    return _compiled(x, layers.Dense(3, activation="sigmoid")(hidden), "binary_crossentropy")


def lstm() -> keras.Model:
    """A sequence to one of four classes."""
    x = keras.Input((6, 3))
    return _compiled(x, layers.Dense(4, "softmax")(layers.LSTM(8)(x)), "sparse_categorical_crossentropy")


def depthwise() -> keras.Model:
    """An image to one of four classes, with a bias in front of batch normalization."""
    x = keras.Input((10, 10, 3))
    hidden = layers.DepthwiseConv2D(3, strides=2, padding="same", name="depthwise")(
        layers.Conv2D(8, 3, activation="relu")(x)
    )
    hidden = layers.Flatten()(layers.BatchNormalization()(hidden))
    return _compiled(x, layers.Dense(4, "softmax")(hidden), "sparse_categorical_crossentropy")


def pretrained() -> keras.Model:
    """An image to one of four classes, with a frozen base whose outputs devices cache."""
    x = keras.Input((20, 20, 3))
    hidden = layers.GlobalMaxPooling2D()(layers.Conv2D(16, 3, activation="relu", trainable=False)(x))
    return _compiled(x, layers.Dense(4, "softmax")(layers.Dropout(0.1)(hidden)), "sparse_categorical_crossentropy")


def _compiled(inputs: object, outputs: object, loss: str) -> keras.Model:
    model = keras.Model(inputs, outputs)
    model.compile(loss=loss)
    return model


def main() -> None:
    tasks = {number: "", autoencoder: "reconstruction", binary: "", labels: "multi_label", lstm: "", depthwise: ""}
    for make, task in (tasks | {pretrained: ""}).items():
        if sys.argv[1:] and make.__name__ not in sys.argv:
            continue
        keras.utils.set_random_seed(1)
        made = build(make(), name=make.__name__, objective=task)
        path = Path(__file__).with_name(f"task_{make.__name__}.card")
        card = made.card
        if card.scales_on_device:
            # Tests also need a detector that takes raw values, and derive the other kind from this one.
            card = replace(card, inputs=(replace(card.inputs[0], scaling=Scaling.NONE),))
        path.write_bytes(card.encode())
        path.with_suffix(".tflite.zst").write_bytes(compression.compress(made.data, level=19))
        print(path.name, made.card.task, path.with_suffix(".tflite.zst").stat().st_size)


if __name__ == "__main__":
    main()
