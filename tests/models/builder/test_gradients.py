"""Covers small models of every kind against TensorFlow: output, loss, gradients, and steps of each optimizer.

The cases are checked here on LiteRT and, where FLEETFED_MODEL_CASES names a directory, left in it for
`tests/shared/model/test_cases.py`, which runs in an environment that has another runtime and no TensorFlow.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import model_cases

from fleetfed.shared.model.optimizers import MOVING_STATISTIC_MOMENTUM
from fleetfed.shared.model.runtime.feeds import loss_feeds

pytestmark = [
    pytest.mark.tensorflow,
    pytest.mark.filterwarnings("ignore"),  # TensorFlow's own
]
BATCH = 6
STEPS = 5
IMAGE, SEQUENCE, VECTOR = (9, 8, 3), (16, 3), (7,)
LOGITS = {"class_name": "SparseCategoricalCrossentropy", "config": {"from_logits": True}}


def layer(name: str, *arguments: Any, **options: Any) -> Any:
    """A layer to be made later: Keras is imported by the test alone."""
    return lambda: getattr(__import__("keras").layers, name)(*arguments, **options)


def chain(shape: tuple[int, ...], *layers: Any, loss: Any = LOGITS, dtype: str = "float32") -> Any:
    def make() -> tuple[Any, Any]:
        import keras

        return keras.Sequential([keras.Input(shape, dtype=dtype), *(each() for each in layers)]), loss

    return make


def classifier(shape: tuple[int, ...], *layers: Any, dtype: str = "float32") -> Any:
    return chain(shape, *layers, layer("Flatten"), layer("Dense", 3), dtype=dtype)


def zoo_model(name: str) -> Any:
    def make() -> tuple[Any, Any]:
        from fleetfed.models.zoo import models

        return getattr(models, name)(), None

    return make


def branches() -> tuple[Any, Any]:
    import keras

    motion, context = keras.Input((16, 3), name="motion"), keras.Input((4,), name="context")
    left = keras.layers.GlobalMaxPooling1D()(keras.layers.Conv1D(8, 5, activation="relu")(motion))
    right = keras.layers.Dense(5, activation="elu")(context)
    return keras.Model([motion, context], keras.layers.Dense(4)(keras.layers.Concatenate()([left, right]))), LOGITS


def shared_layer() -> tuple[Any, Any]:
    import keras

    inputs = keras.Input((6,))
    dense = keras.layers.Dense(6, activation="tanh")
    return keras.Model(inputs, keras.layers.Dense(3)(dense(dense(inputs)))), LOGITS


def subclassed() -> tuple[Any, Any]:
    import keras

    class Residual(keras.Model):  # type: ignore[misc]  # Keras has no types.
        def __init__(self) -> None:
            super().__init__()
            self.hidden = keras.layers.Dense(7, activation="tanh")
            self.scores = keras.layers.Dense(3)

        def call(self, inputs: Any) -> Any:
            return self.scores(inputs + keras.ops.sin(self.hidden(inputs)))

    model = Residual()
    model(np.zeros((1, 7), np.float32))
    return model, LOGITS


def frozen_base() -> tuple[Any, Any]:
    import keras

    base = keras.Sequential(
        [keras.Input((9, 8, 3)), keras.layers.Conv2D(6, 3, use_bias=False), keras.layers.BatchNormalization()]
    )
    base.trainable = False
    return keras.Sequential([base, keras.layers.GlobalAveragePooling2D(), keras.layers.Dense(3)]), LOGITS


def attention() -> tuple[Any, Any]:
    import keras

    inputs = keras.Input((6, 8))
    x = keras.layers.Add()([inputs, keras.layers.MultiHeadAttention(2, 4)(inputs, inputs)])
    x = keras.layers.GlobalAveragePooling1D()(keras.layers.LayerNormalization()(x))
    return keras.Model(inputs, keras.layers.Dense(3)(x)), LOGITS


def bidirectional() -> tuple[Any, Any]:
    import keras

    layers = [keras.layers.Bidirectional(keras.layers.GRU(4)), keras.layers.Dense(3)]
    return keras.Sequential([keras.Input(SEQUENCE), *layers]), LOGITS


def segmentation() -> tuple[Any, Any]:
    import keras

    inputs = keras.Input((8, 8, 1))
    x = keras.layers.Conv2D(6, 3, padding="same", activation="tanh")(inputs)
    y = keras.layers.Conv2DTranspose(4, 2, strides=2)(keras.layers.AveragePooling2D(2)(x))
    return keras.Model(
        inputs, keras.layers.Conv2D(3, 1, activation="softmax")(keras.layers.Concatenate()([x, y]))
    ), None


CASES: dict[str, Any] = {
    "zoo-digits": zoo_model("digits"),
    "zoo-fedkeeper_cnn": zoo_model("fedkeeper_cnn"),
    "zoo-fedkeeper_dense": zoo_model("fedkeeper_dense"),
    "zoo-wrist": zoo_model("wrist"),
    "shape-branches": branches,
    "shape-shared-layer": shared_layer,
    "shape-subclassed": subclassed,
    "shape-frozen-base": frozen_base,
    "shape-attention": attention,
    "shape-segmentation": segmentation,
    "dense-parts": chain((301,), layer("Dense", 500, activation="tanh"), layer("Dense", 3)),
    "dense-no-bias-relu": classifier(VECTOR, layer("Dense", 8, use_bias=False, activation="relu")),
    "dense-dropout": classifier(VECTOR, layer("Dense", 30, activation="relu"), layer("Dropout", 0.4)),
    "dense-regularized": classifier(
        VECTOR, layer("Dense", 8, kernel_regularizer="l2", bias_regularizer="l1", activation="tanh")
    ),
    "dense-quiet": classifier(VECTOR, layer("Dense", 8, activity_regularizer="l2", activation="tanh")),
    "conv2d-same-strides": classifier(
        IMAGE, layer("Conv2D", 4, (3, 2), strides=2, padding="same", activation="tanh"), layer("Conv2D", 3, 1)
    ),
    "conv2d-separable": classifier(IMAGE, layer("SeparableConv2D", 4, 3, activation="relu")),
    "conv1d-causal": classifier(SEQUENCE, layer("Conv1D", 4, 3, padding="causal", activation="swish")),
    "pool2d-overlapping-same": classifier(
        IMAGE, layer("Conv2D", 4, 3), layer("MaxPooling2D", 3, strides=(1, 2), padding="same")
    ),
    "pool2d-average": classifier(IMAGE, layer("Conv2D", 4, 3), layer("AveragePooling2D", 2)),
    "norm-batch": classifier(
        IMAGE,
        layer("Conv2D", 4, 3, use_bias=False),
        layer("BatchNormalization", momentum=MOVING_STATISTIC_MOMENTUM),
        layer("ReLU", 6.0),
    ),
    "norm-batch-first": classifier(
        IMAGE, layer("BatchNormalization", momentum=MOVING_STATISTIC_MOMENTUM), layer("Conv2D", 4, 3)
    ),
    "norm-group": classifier(IMAGE, layer("Conv2D", 4, 3), layer("GroupNormalization", 2), layer("Activation", "gelu")),
    "recurrent-lstm": chain(SEQUENCE, layer("LSTM", 6), layer("Dense", 3)),
    "recurrent-bidirectional": bidirectional,
    "recurrent-embedding": chain(
        (8,), layer("Embedding", 20, 4), layer("GlobalAveragePooling1D"), layer("Dense", 3), dtype="int32"
    ),
    "loss-softmax": chain(VECTOR, layer("Dense", 3, activation="softmax"), loss="categorical_crossentropy"),
    "loss-smoothed": chain(
        VECTOR,
        layer("Dense", 3, activation="softmax"),
        loss={"class_name": "CategoricalCrossentropy", "config": {"label_smoothing": 0.1}},
    ),
    "loss-binary": chain(VECTOR, layer("Dense", 1, activation="sigmoid"), loss="binary_crossentropy"),
    "loss-labels": chain(VECTOR, layer("Dense", 4, activation="sigmoid"), loss="binary_crossentropy"),
    "loss-huber": chain(VECTOR, layer("Dense", 5, activation="tanh"), layer("Dense", 2), loss="huber"),
    "loss-reconstruction": chain(VECTOR, layer("Dense", 3, activation="tanh"), layer("Dense", 7), loss="mse"),
}


def batches(card: Any, count: int) -> list[tuple[Any, Any]]:
    """Batches of examples and targets as `Model` takes them."""
    rng = np.random.default_rng(11)
    made = []
    for _ in range(count):
        feeds = {}
        for each in card.inputs:
            shape = (BATCH, *each.shape)
            feeds[each.name] = rng.integers(0, 20, shape) if each.dtype == "int32" else rng.normal(size=shape)
            # A flat background: whole windows tie in max pooling, with and without a ReLU before it.
            feeds[each.name] = np.where(np.abs(feeds[each.name]) < 0.5, 0, feeds[each.name]).astype(each.dtype)
        x = next(iter(feeds.values()))
        if len(feeds) > 1:
            x = np.empty(BATCH, dtype=[(each.name, each.dtype, each.shape) for each in card.inputs])
            for name, value in feeds.items():
                x[name] = value
        shape = (BATCH, *(card.output.target_shape if card.output.target_shape is not None else (0,)))
        if card.task == "classification":
            y = rng.integers(0, card.classes, shape).astype(np.int32)
        else:
            y = rng.integers(0, 2, shape).astype(np.float32)
        made.append((x, y))
    return made


def expectation(programs: Any, card: Any) -> dict[str, Any]:
    """What Keras computes: its own loss, gradients and optimizers."""
    from fleetfed.models.builder import reference
    from fleetfed.models.builder.layout import piece_values

    model = programs.interface.model

    def gradients(x: Any, y: Any, w: Any, step: int) -> tuple[float, list[Any]]:
        return reference.gradients(programs.objective, loss_feeds(card, x, y, w), step=step)

    def flat(values: Any) -> Any:
        return np.concatenate(
            [piece_values([np.asarray(v) for v in values], piece).reshape(-1) for piece in programs.pieces]
        )

    def whole(found: list[Any]) -> list[Any]:
        by_weight = {id(v): g for v, g in zip(model.trainable_weights, found, strict=True)}
        return [by_weight.get(id(v), np.zeros(v.shape, np.float32)) for v in model.weights]

    start = model.get_weights()
    (x, y), *steps = batches(card, 1 + STEPS)
    w = np.array([1, 1, 2, 0.5, 1, 1], dtype=np.float32)
    result: dict[str, Any] = {"x": x, "y": y, "w": w}
    result["scores"] = np.asarray(
        programs.interface.call([x] if x.dtype.names is None else [x[i.name] for i in card.inputs], training=False)
    )
    result["loss"], found = gradients(x, y, w, 0)
    result["gradients"] = flat(whole(found))
    result["steps_x"] = np.stack([each[0] for each in steps])
    result["steps_y"] = np.stack([each[1] for each in steps])
    for name, rule in model_cases.RULES.items():
        model.set_weights(start)
        anchor = [variable.numpy() for variable in model.trainable_weights]
        optimizer = model_cases.keras_optimizer(rule)
        losses = []
        for step, (x, y) in enumerate(steps):
            loss, found = gradients(x, y, np.ones(BATCH, dtype=np.float32), step)
            losses.append(loss)
            variables = model.trainable_weights
            pulled = [g + rule.proximal * (v - a) for g, v, a in zip(found, variables, anchor, strict=True)]
            optimizer.apply(pulled, variables)
        result[f"{name}_losses"] = np.array(losses)
        result[f"{name}_moved"] = flat(model.weights) - flat(start)
    model.set_weights(start)
    return result


@pytest.mark.parametrize("name", CASES)
def test_built_model_loss_gradients_and_steps_match_tensorflow(name, tmp_path):
    import keras

    from fleetfed.models.builder import build
    from fleetfed.models.builder.programs import trace_model

    keras.utils.set_random_seed(3)
    model, loss = CASES[name]()
    rng = np.random.default_rng(5)
    # Biases start at zero in Keras, and a zero hides a mistake.
    model.set_weights([v + 0.1 * np.abs(rng.normal(size=v.shape)).astype(np.float32) for v in model.get_weights()])
    built = build(model, batch_size=BATCH, name="case", loss=loss)
    expected = expectation(trace_model(model, batch=BATCH, loss=loss), built.card)
    directory = Path(os.environ.get("FLEETFED_MODEL_CASES", tmp_path))
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{name}.tflite").write_bytes(built.data)
    (directory / f"{name}.card").write_bytes(built.card.encode())
    np.savez_compressed(directory / f"{name}.npz", **expected)
    model_cases.check(directory, name)
