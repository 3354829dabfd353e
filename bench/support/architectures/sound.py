"""Models for sound: keywords, commands, machines that hum wrongly."""

from __future__ import annotations

import keras
import numpy as np
from keras import layers, losses, optimizers, regularizers


def mlperf_keywords() -> keras.Model:
    """MLPerf Tiny's keyword spotting: DS-CNN on 49 x 10 cepstral coefficients (mlcommons/tiny, `keras_model`)."""
    penalty = regularizers.L2(1e-4)
    inputs = keras.Input((49, 10, 1))
    x = layers.Conv2D(64, (10, 4), strides=2, padding="same", kernel_regularizer=penalty)(inputs)
    x = layers.Dropout(0.2)(layers.Activation("relu")(layers.BatchNormalization()(x)))
    for _ in range(4):
        x = layers.DepthwiseConv2D(3, padding="same")(x)
        x = layers.Activation("relu")(layers.BatchNormalization()(x))
        x = layers.Conv2D(64, 1, padding="same", kernel_regularizer=penalty)(x)
        x = layers.Activation("relu")(layers.BatchNormalization()(x))
    x = layers.Dropout(0.4)(x)
    x = layers.Flatten()(layers.AveragePooling2D((24, 5))(x))
    model = keras.Model(inputs, layers.Dense(12, activation="softmax")(x))
    model.compile(optimizer=optimizers.Adam(5e-4), loss=losses.SparseCategoricalCrossentropy(), metrics=["accuracy"])
    return model


def mlperf_autoencoder() -> keras.Model:
    """MLPerf Tiny's anomaly detection: a dense autoencoder of 640 spectrogram values (mlcommons/tiny, DCASE 2020)."""
    inputs = x = keras.Input((640,))
    for units in (128, 128, 128, 128, 8, 128, 128, 128, 128):
        x = layers.Activation("relu")(layers.BatchNormalization()(layers.Dense(units)(x)))
    model = keras.Model(inputs, layers.Dense(640)(x))
    model.compile(optimizer="adam", loss="mean_squared_error")
    return model


# Further ones.


def tensorflow_commands() -> keras.Model:
    """TensorFlow's "Simple audio recognition": a spectrogram, resized and normalized within the model."""
    normalization = layers.Normalization()
    normalization.adapt(np.random.default_rng(0).gamma(0.5, 1, (16, 32, 32, 1)).astype(np.float32))
    model = keras.Sequential(
        [
            keras.Input((124, 129, 1)),
            layers.Resizing(32, 32),
            normalization,
            layers.Conv2D(32, 3, activation="relu"),
            layers.Conv2D(64, 3, activation="relu"),
            layers.MaxPooling2D(),
            layers.Dropout(0.25),
            layers.Flatten(),
            layers.Dense(128, activation="relu"),
            layers.Dropout(0.5),
            layers.Dense(8),
        ]
    )
    model.compile(optimizer="adam", loss=losses.SparseCategoricalCrossentropy(from_logits=True), metrics=["accuracy"])
    return model
