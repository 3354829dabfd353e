"""Models for text and other sequences of tokens."""

from __future__ import annotations

import keras
from keras import layers


def keras_bidirectional() -> keras.Model:
    """Keras's "Bidirectional LSTM on IMDB" (keras.io), with 2000 words of 32 values, and 64 of them at a time."""
    inputs = keras.Input((64,), dtype="int32")
    x = layers.Embedding(2000, 32)(inputs)
    x = layers.Bidirectional(layers.LSTM(32, return_sequences=True))(x)
    x = layers.Bidirectional(layers.LSTM(32))(x)
    model = keras.Model(inputs, layers.Dense(1, activation="sigmoid")(x))
    model.compile(optimizer="adam", loss="binary_crossentropy", metrics=["accuracy"])
    return model
