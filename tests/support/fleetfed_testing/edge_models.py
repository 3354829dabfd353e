"""Small models with the losses of real edge tasks. Each function returns a model and the arguments of its ``fit``."""

from __future__ import annotations

from typing import Any

import numpy as np

from fleetfed_testing.gradient_cases import tf
from fleetfed_testing.replayed_models import L, keras

ops = keras.ops
Case = tuple[Any, dict[str, Any]]
EXAMPLES = 40
"""Two full batches and a short one."""
SPARSE = "sparse_categorical_crossentropy"


def _random(*shape: int) -> Any:
    return np.random.default_rng(shape).random((EXAMPLES, *shape), dtype=np.float32)


def _labels(classes: int, *shape: int) -> Any:
    return np.random.default_rng(classes).integers(0, classes, (EXAMPLES, *shape), dtype=np.int32)


def _compiled(inputs: Any, outputs: Any, loss: Any, kind: Any = keras.Model, **options: Any) -> Any:
    model = kind(inputs, outputs)
    model.compile(keras.optimizers.SGD(0.01, momentum=0.9), loss, **options)
    return model


def _grid() -> tuple[Any, Any]:
    image = keras.Input((8, 8, 1))
    return image, L.LeakyReLU(0.1)(L.Conv2D(8, 3, 2, "same")(image))


def _unet(channels: int, activation: str) -> tuple[Any, Any]:
    image, grid = _grid()
    joined = L.Concatenate()([L.UpSampling2D(interpolation="bilinear")(grid), image])
    return image, L.Conv2D(channels, 3, padding="same", activation=activation)(joined)


def class_and_box() -> Case:
    image, grid = _grid()
    flat = L.Flatten()(grid)
    outputs = {"label": L.Dense(3, "softmax")(flat), "box": L.Dense(4, "sigmoid")(flat)}
    model = _compiled(image, outputs, {"label": SPARSE, "box": "huber"}, loss_weights={"label": 1.0, "box": 5.0})
    weights = {"label": 3 * _random(), "box": _random(1)[:, 0]}
    return model, {"x": _random(8, 8, 1), "y": {"label": _labels(3), "box": _random(4)}, "sample_weight": weights}


def listed_outputs() -> Case:
    x = keras.Input((5,))
    hidden = L.Dense(6, "tanh", kernel_regularizer="l2")(x)
    outputs = [L.Dense(2, name="speed")(hidden), L.Dense(1, "sigmoid", name="alarm")(hidden)]
    losses = [keras.losses.MeanSquaredError(reduction="sum"), "binary_crossentropy"]
    return _compiled(x, outputs, losses, loss_weights=[0.2, 2.0]), {"x": _random(5), "y": [_random(2), _labels(2)]}


def unet_binary() -> Case:
    targets = _labels(2, 8, 8, 1).astype(np.float32)
    return _compiled(*_unet(1, "sigmoid"), "binary_crossentropy"), {"x": _random(8, 8, 1), "y": targets}


def dice() -> Case:
    return _compiled(*_unet(1, "sigmoid"), keras.losses.Dice()), unet_binary()[1]


def unet_void_label() -> Case:
    y = np.where(_random(8, 8) < 0.3, 255, _labels(3, 8, 8))
    loss = keras.losses.SparseCategoricalCrossentropy(ignore_class=255)
    return _compiled(*_unet(3, "softmax"), loss), {"x": _random(8, 8, 1), "y": y, "sample_weight": _random(8, 8) * 2}


def next_word() -> Case:
    tokens = keras.Input((6,), dtype="int32")
    hidden = L.LSTM(8, return_sequences=True)(L.Embedding(20, 4, mask_zero=True)(tokens))
    # Keras 3.16 would drop the mask here.
    hidden._keras_history.operation.supports_masking = True
    text = (1 + _labels(19, 7)) * (np.arange(7) < 2 + _labels(6, 1))
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    return _compiled(tokens, L.Dense(20)(hidden), loss, metrics=["accuracy"]), {"x": text[:, :-1], "y": text[:, 1:]}


def grid_detector() -> Case:
    def loss(y: Any, output: Any) -> Any:
        present = ops.binary_crossentropy(y[..., 4], output[..., 4], from_logits=True)
        return ops.sum(present + y[..., 4] * ops.sum(ops.square(y[..., :4] - output[..., :4]), -1), (1, 2))

    image, grid = _grid()
    return _compiled(image, L.Conv2D(5, 1)(grid), loss), {"x": _random(8, 8, 1), "y": _random(4, 4, 5)}


def box_list() -> Case:
    def loss(y: Any, output: Any) -> Any:
        cells = ops.reshape(output, (-1, 16, 1, 4))
        return ops.sum(ops.min(ops.sum(ops.square(cells - y[:, None, :, :4]), -1), 1), -1)

    image, grid = _grid()
    return _compiled(image, L.Conv2D(4, 1)(grid), loss), {"x": _random(8, 8, 1), "y": _random(5, 5)}


def summed_loss() -> Case:
    x = keras.Input((5,))
    model = _compiled(x, L.Dense(2)(x), lambda y, output: ops.sum(ops.square(y - output)))
    return model, {"x": _random(5), "y": _random(2)}


def falls() -> Case:
    x = keras.Input((12, 3))
    output = L.Dense(1, "sigmoid")(L.GlobalMaxPooling1D()(L.Conv1D(4, 5, activation="relu")(x)))
    model = _compiled(x, output, keras.losses.BinaryFocalCrossentropy(True, alpha=0.9), metrics=["recall"])
    return model, {"x": _random(12, 3), "y": _labels(2), "class_weight": {0: 1.0, 1: 7.0}}


class _Sampling(L.Layer):  # type: ignore[misc]  # Keras has no types.
    def __init__(self) -> None:
        super().__init__()
        self.seed = keras.random.SeedGenerator(1)

    def call(self, mean: Any, log_variance: Any) -> Any:
        self.add_loss(-0.5 * ops.mean(1 + log_variance - ops.square(mean) - ops.exp(log_variance)))
        # Devices draw other numbers than Keras, so the noise is too small to matter.
        return mean + 1e-6 * keras.random.normal(ops.shape(mean), seed=self.seed)


def vae() -> Case:
    x = keras.Input((10,))
    code = _Sampling()(L.Dense(3)(x), L.Dense(3)(x))
    return _compiled(x, L.Dense(10)(code), "mse"), {"x": _random(10), "y": _random(10)}


def own_compute_loss() -> Case:
    class Weighted(keras.Model):  # type: ignore[misc]  # Keras has no types.
        def compute_loss(self, x: Any, y: Any, y_pred: Any, sample_weight: Any = None, training: bool = True) -> Any:
            weights = ops.where(ops.equal(ops.reshape(y, (-1,)), 2), 50.0, 1.0)
            return ops.mean(weights * keras.losses.sparse_categorical_crossentropy(y, y_pred))

    x = keras.Input((5,))
    return _compiled(x, L.Dense(3, "softmax")(x), SPARSE, Weighted), {"x": _random(5), "y": _labels(3)}


def fake_quantization() -> Case:
    x = keras.Input((5,))
    rounded = L.Lambda(lambda v: tf.quantization.fake_quant_with_min_max_args(v, -1, 1), output_shape=(6,))
    return _compiled(x, L.Dense(3, "softmax")(rounded(L.Dense(6)(x))), SPARSE), {"x": _random(5), "y": _labels(3)}


CASES = (
    *(class_and_box, listed_outputs, unet_binary, dice, unet_void_label, next_word, grid_detector, box_list),
    *(summed_loss, falls, vae, own_compute_loss, fake_quantization),
)
