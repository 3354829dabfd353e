"""Twenty models from keras.io's examples and guides, compiled as published. Some have fewer layers or smaller inputs.

Each docstring names the page. The list was fixed before the builder was tried on it, so it shows what a new user gets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras
from keras import layers, losses, metrics, ops, optimizers

_SPARSE = "sparse_categorical_crossentropy"


def _compiled(inputs: Any, outputs: Any, optimizer: Any, loss: Any, **options: Any) -> keras.Model:
    model = keras.Model(inputs, outputs)
    model.compile(optimizer, loss, **options)
    return model


def mobilenet_v1() -> keras.Model:
    """api/applications/mobilenet."""
    model = keras.applications.MobileNet((64, 64, 3), alpha=0.25, weights=None, classes=10)
    model.compile("adam", "categorical_crossentropy", metrics=["accuracy"])
    return model


def efficientnet_head() -> keras.Model:
    """examples/vision/image_classification_efficientnet_fine_tuning."""
    image = keras.Input((64, 64, 3))
    base = keras.applications.EfficientNetB0(include_top=False, input_tensor=image, weights=None)
    base.trainable = False
    x = layers.Dropout(0.2)(layers.BatchNormalization()(layers.GlobalAveragePooling2D()(base.output)))
    scores = layers.Dense(120, activation="softmax")(x)
    return _compiled(image, scores, optimizers.Adam(1e-2), "categorical_crossentropy", metrics=["accuracy"])


def next_frame() -> keras.Model:
    """examples/vision/conv_lstm."""
    frames = x = keras.Input((4, 16, 16, 1))
    for size in (5, 3):
        x = layers.ConvLSTM2D(16, size, padding="same", return_sequences=True, activation="relu")(x)
        x = layers.BatchNormalization()(x)
    x = layers.Conv3D(1, 3, activation="sigmoid", padding="same")(x)
    return _compiled(frames, x, optimizers.Adam(), losses.binary_crossentropy)


def conv_mixer() -> keras.Model:
    """examples/vision/convmixer."""

    def activate(x: Any) -> Any:
        return layers.BatchNormalization()(layers.Activation("gelu")(x))

    image = keras.Input((32, 32, 3))
    x = activate(layers.Conv2D(64, 2, strides=2)(layers.Rescaling(1 / 255)(image)))
    for _ in range(2):
        x = layers.Add()([activate(layers.DepthwiseConv2D(5, padding="same")(x)), x])
        x = activate(layers.Conv2D(64, 1)(x))
    scores = layers.Dense(10, activation="softmax")(layers.GlobalAvgPool2D()(x))
    return _compiled(image, scores, optimizers.AdamW(1e-3, weight_decay=1e-4), _SPARSE, metrics=["accuracy"])


class _Patches(layers.Layer):  # type: ignore[misc]  # Keras has no types.
    def call(self, images: Any) -> Any:
        patches = ops.image.extract_patches(images, 8)
        return ops.reshape(patches, (ops.shape(patches)[0], 16, 192))


class _Positions(layers.Layer):  # type: ignore[misc]  # Keras has no types.
    def __init__(self, length: int, width: int) -> None:
        super().__init__()
        self.length, self.embedding = length, layers.Embedding(length, width)

    def call(self, x: Any) -> Any:
        return x + self.embedding(ops.arange(self.length))


def _top_five() -> list[Any]:
    return [metrics.SparseCategoricalAccuracy(name="acc"), metrics.SparseTopKCategoricalAccuracy(5, name="top5-acc")]


def mlp_mixer() -> keras.Model:
    """examples/vision/mlp_image_classification."""
    image = keras.Input((32, 32, 3))
    x = layers.Dense(64)(_Patches()(image))
    for _ in range(2):
        normalize = layers.LayerNormalization(epsilon=1e-6)
        mixed = layers.Dense(16)(layers.Dense(16, activation="gelu")(ops.transpose(normalize(x), (0, 2, 1))))
        x = x + ops.transpose(layers.Dropout(0.2)(mixed), (0, 2, 1))
        x = x + layers.Dropout(0.2)(layers.Dense(64)(layers.Dense(16, activation="gelu")(normalize(x))))
    logits = layers.Dense(100)(layers.Dropout(0.2)(layers.GlobalAveragePooling1D()(x)))
    loss = losses.SparseCategoricalCrossentropy(from_logits=True)
    return _compiled(image, logits, optimizers.AdamW(5e-3, weight_decay=1e-4), loss, metrics=_top_five())


def vision_transformer() -> keras.Model:
    """examples/vision/image_classification_with_vision_transformer."""
    image = keras.Input((32, 32, 3))
    x = layers.RandomZoom(0.2, 0.2)(layers.RandomRotation(0.02)(layers.RandomFlip("horizontal")(image)))
    x = _Positions(16, 64)(layers.Dense(64)(_Patches()(x)))
    for _ in range(2):
        normalized = layers.LayerNormalization(epsilon=1e-6)(x)
        x = x + layers.MultiHeadAttention(4, 64, dropout=0.1)(normalized, normalized)
        hidden = layers.Dense(128, activation="gelu")(layers.LayerNormalization(epsilon=1e-6)(x))
        x = x + layers.Dropout(0.1)(layers.Dense(64, activation="gelu")(hidden))
    x = layers.Dropout(0.5)(layers.Flatten()(layers.LayerNormalization(epsilon=1e-6)(x)))
    loss = losses.SparseCategoricalCrossentropy(from_logits=True)
    logits = layers.Dense(100)(layers.Dense(128, activation="gelu")(x))
    return _compiled(image, logits, optimizers.AdamW(1e-3, weight_decay=1e-4), loss, metrics=_top_five())


def _orthogonal(x: Any) -> Any:
    x = ops.reshape(x, (-1, 3, 3))
    products = ops.reshape(ops.tensordot(x, x, axes=(2, 2)), (-1, 3, 3))
    return ops.sum(0.001 * ops.square(products - ops.eye(3)))


def point_net() -> keras.Model:
    """examples/vision/pointnet."""

    def block(layer: Any, x: Any) -> Any:
        return layers.Activation("relu")(layers.BatchNormalization(momentum=0.0)(layer(x)))

    points = keras.Input((128, 3))
    x = block(layers.Dense(64), layers.GlobalMaxPooling1D()(block(layers.Conv1D(32, 1), points)))
    identity = keras.initializers.Constant([1.0, 0, 0, 0, 1, 0, 0, 0, 1])
    x = layers.Dense(9, kernel_initializer="zeros", bias_initializer=identity, activity_regularizer=_orthogonal)(x)
    x = layers.Dot(axes=(2, 1))([points, layers.Reshape((3, 3))(x)])
    x = layers.GlobalMaxPooling1D()(block(layers.Conv1D(64, 1), block(layers.Conv1D(32, 1), x)))
    scores = layers.Dense(10, activation="softmax")(layers.Dropout(0.3)(block(layers.Dense(64), x)))
    return _compiled(points, scores, optimizers.Adam(1e-3), _SPARSE, metrics=["sparse_categorical_accuracy"])


def series_anomalies() -> keras.Model:
    """examples/timeseries/timeseries_anomaly_detection."""
    series = keras.Input((288, 1))
    options = {"kernel_size": 7, "padding": "same", "strides": 2, "activation": "relu"}
    x = layers.Conv1D(16, **options)(layers.Dropout(0.2)(layers.Conv1D(32, **options)(series)))
    x = layers.Conv1DTranspose(32, **options)(layers.Dropout(0.2)(layers.Conv1DTranspose(16, **options)(x)))
    return _compiled(series, layers.Conv1DTranspose(1, 7, padding="same")(x), optimizers.Adam(1e-3), "mse")


def engine_noise() -> keras.Model:
    """examples/timeseries/timeseries_classification_from_scratch."""
    series = x = keras.Input((500, 1))
    for _ in range(3):
        x = layers.ReLU()(layers.BatchNormalization()(layers.Conv1D(64, 3, padding="same")(x)))
    scores = layers.Dense(2, activation="softmax")(layers.GlobalAveragePooling1D()(x))
    return _compiled(series, scores, "adam", _SPARSE, metrics=["sparse_categorical_accuracy"])


def review_cnn() -> keras.Model:
    """examples/nlp/text_classification_from_scratch, at the length to which its vectorizer pads."""
    words = keras.Input((500,), dtype="int64")
    x = layers.Dropout(0.5)(layers.Embedding(2000, 32)(words))
    for _ in range(2):
        x = layers.Conv1D(32, 7, activation="relu", strides=3)(x)
    x = layers.Dropout(0.5)(layers.Dense(128, activation="relu")(layers.GlobalMaxPooling1D()(x)))
    return _compiled(
        words, layers.Dense(1, activation="sigmoid")(x), "adam", "binary_crossentropy", metrics=["accuracy"]
    )


def review_transformer() -> keras.Model:
    """examples/nlp/text_classification_with_transformer."""
    words = keras.Input((200,))
    x = _Positions(200, 32)(layers.Embedding(2000, 32)(words))
    x = layers.LayerNormalization(epsilon=1e-6)(x + layers.Dropout(0.1)(layers.MultiHeadAttention(2, 32)(x, x)))
    hidden = layers.Dropout(0.1)(layers.Dense(32)(layers.Dense(32, activation="relu")(x)))
    x = layers.GlobalAveragePooling1D()(layers.LayerNormalization(epsilon=1e-6)(x + hidden))
    scores = layers.Dense(2, activation="softmax")(layers.Dense(20, activation="relu")(layers.Dropout(0.1)(x)))
    return _compiled(words, scores, "adam", _SPARSE, metrics=["accuracy"])


def recommender() -> keras.Model:
    """examples/structured_data/collaborative_filtering_movielens, with one dot product for each pair."""

    def embed(ids: Any, count: int) -> tuple[Any, Any]:
        vectors = layers.Embedding(count, 50, "he_normal", embeddings_regularizer=keras.regularizers.l2(1e-6))
        return vectors(ids), layers.Embedding(count, 1)(ids)

    pair = keras.Input((2,), dtype="int32")
    (user, user_bias), (movie, movie_bias) = embed(pair[:, 0], 610), embed(pair[:, 1], 2000)
    rating = ops.sigmoid(ops.sum(user * movie, axis=1, keepdims=True) + user_bias + movie_bias)
    return _compiled(pair, rating, optimizers.Adam(1e-3), losses.BinaryCrossentropy())


def siamese() -> keras.Model:
    """examples/vision/siamese_contrastive."""

    def distance(vectors: Any) -> Any:
        return ops.sqrt(ops.maximum(ops.sum(ops.square(vectors[0] - vectors[1]), axis=1, keepdims=True), 1e-7))

    def contrastive(y: Any, p: Any) -> Any:
        return ops.mean((1 - y) * ops.square(p) + y * ops.square(ops.maximum(1 - p, 0)))

    tower = keras.Sequential([keras.Input((28, 28, 1)), layers.BatchNormalization()])
    for filters in (4, 16):
        tower.add(layers.Conv2D(filters, 5, activation="tanh"))
        tower.add(layers.AveragePooling2D(2))
    for layer in (layers.Flatten(), layers.BatchNormalization(), layers.Dense(10, activation="tanh")):
        tower.add(layer)
    images = [keras.Input((28, 28, 1)), keras.Input((28, 28, 1))]
    x = layers.BatchNormalization()(layers.Lambda(distance, output_shape=(1,))([tower(each) for each in images]))
    return _compiled(images, layers.Dense(1, activation="sigmoid")(x), "RMSprop", contrastive, metrics=["accuracy"])


class _DepthToSpace(layers.Layer):  # type: ignore[misc]  # Keras has no types.
    def call(self, x: Any) -> Any:
        batch, height, width, _ = ops.shape(x)
        x = ops.transpose(ops.reshape(x, (batch, height, width, 3, 3, 1)), (0, 1, 3, 2, 4, 5))
        return ops.reshape(x, (batch, height * 3, width * 3, 1))


def super_resolution() -> keras.Model:
    """examples/vision/super_resolution_sub_pixel, at a fixed crop."""
    image = x = keras.Input((16, 16, 1))
    for filters, size in ((64, 5), (64, 3), (32, 3), (9, 3)):
        x = layers.Conv2D(filters, size, activation="relu", kernel_initializer="orthogonal", padding="same")(x)
    return _compiled(image, _DepthToSpace()(x), optimizers.Adam(1e-3), losses.MeanSquaredError())


def card_fraud() -> keras.Model:
    """examples/structured_data/imbalanced_classification."""
    row = keras.Input((30,))
    x = layers.Dense(256, activation="relu")(row)
    for _ in range(2):
        x = layers.Dropout(0.3)(layers.Dense(256, activation="relu")(x))
    counts = [
        metrics.FalseNegatives(name="fn"),
        metrics.TruePositives(name="tp"),
        metrics.Precision(),
        metrics.Recall(),
    ]
    fraud = layers.Dense(1, activation="sigmoid")(x)
    return _compiled(row, fraud, optimizers.Adam(1e-2), "binary_crossentropy", metrics=counts)


def addition() -> keras.Model:
    """examples/nlp/addition_rnn."""
    question = keras.Input((7, 12))
    x = layers.LSTM(128, return_sequences=True)(layers.RepeatVector(4)(layers.LSTM(128)(question)))
    digits = layers.Dense(12, activation="softmax")(x)
    return _compiled(question, digits, "adam", "categorical_crossentropy", metrics=["accuracy"])


def captcha() -> keras.Model:
    """examples/vision/captcha_ocr, with Keras's own CTC loss."""
    image = x = keras.Input((64, 16, 1))
    for filters in (32, 64):
        x = layers.MaxPooling2D()(layers.Conv2D(filters, 3, activation="relu", padding="same")(x))
    x = layers.Dropout(0.2)(layers.Dense(64, activation="relu")(layers.Reshape((16, 256))(x)))
    x = layers.Bidirectional(layers.LSTM(64, return_sequences=True, dropout=0.25))(x)
    return _compiled(image, layers.Dense(21)(x), optimizers.Adam(), losses.CTC())


def tickets() -> keras.Model:
    """guides/functional_api, "Models with multiple inputs and outputs", at fixed lengths."""
    title, body = keras.Input((10,), name="title"), keras.Input((100,), name="body")
    tags = keras.Input((12,), name="tags")
    texts = [layers.LSTM(units)(layers.Embedding(1000, 64)(words)) for units, words in ((128, title), (32, body))]
    x = layers.concatenate([*texts, tags])
    outputs = {"priority": layers.Dense(1, name="priority")(x), "department": layers.Dense(4, name="department")(x)}
    both = {
        "priority": losses.BinaryCrossentropy(from_logits=True),
        "department": losses.CategoricalCrossentropy(from_logits=True),
    }
    weights = {"priority": 1.0, "department": 0.2}
    return _compiled([title, body, tags], outputs, optimizers.RMSprop(1e-3), both, loss_weights=weights)


def speakers() -> keras.Model:
    """examples/audio/speaker_recognition_using_cnn."""
    spectrum = x = keras.Input((800, 1))
    for filters in (16, 32, 64):
        shortcut = layers.Conv1D(filters, 1, padding="same")(x)
        x = layers.Conv1D(filters, 3, padding="same")(layers.Conv1D(filters, 3, padding="same", activation="relu")(x))
        x = layers.MaxPool1D(2, 2)(layers.Activation("relu")(layers.Add()([x, shortcut])))
    x = layers.Dense(128, activation="relu")(layers.Flatten()(layers.AveragePooling1D(3, 3)(x)))
    return _compiled(spectrum, layers.Dense(5, activation="softmax")(x), "Adam", _SPARSE, metrics=["accuracy"])


def keypoints() -> keras.Model:
    """examples/vision/keypoint_detection."""
    image = keras.Input((224, 224, 3))
    base = keras.applications.MobileNetV2((224, 224, 3), alpha=0.35, weights=None, include_top=False)
    base.trainable = False
    x = layers.Dropout(0.3)(base(keras.applications.mobilenet_v2.preprocess_input(image)))
    x = layers.SeparableConv2D(48, 3, activation="sigmoid")(layers.SeparableConv2D(48, 5, activation="relu")(x))
    return _compiled(image, x, optimizers.Adam(1e-4), "mse")


MODELS: tuple[Callable[[], keras.Model], ...] = (
    *(mobilenet_v1, efficientnet_head, next_frame, conv_mixer, mlp_mixer, vision_transformer, point_net),
    *(series_anomalies, engine_noise, review_cnn, review_transformer, recommender, siamese, super_resolution),
    *(card_fraud, addition, captcha, tickets, speakers, keypoints),
)
