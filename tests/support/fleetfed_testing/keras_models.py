"""A Keras model that builds quickly. Importing this module does not import TensorFlow."""

from __future__ import annotations


def small():
    """Return a classifier with five inputs and three classes."""
    import keras

    layers = [keras.layers.Dense(4, activation="relu"), keras.layers.Dense(3, activation="softmax")]
    return keras.Sequential([keras.Input((5,)), *layers], name="small")
