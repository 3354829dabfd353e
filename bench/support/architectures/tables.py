"""Models for tables and series of measurements: regression, forecasts, yes or no."""

from __future__ import annotations

import keras
import numpy as np
from keras import layers, optimizers


def auto_mpg() -> keras.Model:
    """TensorFlow's "Basic regression: predict fuel efficiency" (tensorflow.org/tutorials/keras/regression)."""
    normalizer = layers.Normalization(axis=-1)
    normalizer.adapt(np.random.default_rng(0).normal(100, 30, (64, 9)).astype(np.float32))
    model = keras.Sequential(
        [
            keras.Input((9,)),
            normalizer,
            layers.Dense(64, activation="relu"),
            layers.Dense(64, activation="relu"),
            layers.Dense(1),
        ]
    )
    model.compile(loss="mean_absolute_error", optimizer=optimizers.Adam(0.001))
    return model


def keras_weather() -> keras.Model:
    """Keras's "Timeseries forecasting for weather prediction": 120 hours of 7 values, one temperature (keras.io)."""
    inputs = keras.Input((120, 7))
    model = keras.Model(inputs, layers.Dense(1)(layers.LSTM(32)(inputs)))
    model.compile(optimizer=optimizers.Adam(0.001), loss="mse")
    return model


def sonar() -> keras.Model:
    """Rock or mine from 60 sonar bands: one sigmoid (machinelearningmastery.com, "Binary classification ... Keras")."""
    model = keras.Sequential(
        [keras.Input((60,)), layers.Dense(60, activation="relu"), layers.Dense(1, activation="sigmoid")]
    )
    model.compile(loss="binary_crossentropy", optimizer="adam", metrics=["accuracy"])
    return model


# Further ones.


def wide_and_deep() -> keras.Model:
    """Wide and deep net with two inputs, for house prices (Géron, "Hands-On Machine Learning", chapter 10)."""
    wide, deep = keras.Input((5,), name="wide"), keras.Input((6,), name="deep")
    hidden = layers.Dense(30, activation="relu")(layers.Dense(30, activation="relu")(deep))
    model = keras.Model([wide, deep], layers.Dense(1)(layers.concatenate([wide, hidden])))
    model.compile(loss="mse", optimizer=optimizers.Adam(1e-3), metrics=["RootMeanSquaredError"])
    return model
