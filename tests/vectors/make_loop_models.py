"""Convert small Keras 3 models whose recurrent layers become `WHILE` loops, for the tests of the importer.

Run it with TensorFlow. The files in `loops/` come from TensorFlow 2.22.1 and Keras 3.16.0.
"""

from pathlib import Path

import keras
import numpy as np
import tensorflow as tf
import zstandard
from keras import layers

DIRECTORY = Path(__file__).with_name("loops")
SHAPE = (6, 2)


def chain(*steps: keras.Layer, batch_size: int | None = None) -> keras.Model:
    return keras.Sequential([keras.Input(SHAPE, batch_size=batch_size), *steps])


def stacked() -> keras.Model:
    return chain(
        layers.Bidirectional(layers.LSTM(16, return_sequences=True)),
        layers.GRU(20, return_sequences=True, go_backwards=True),
        layers.SimpleRNN(4),
        layers.Dense(1),
    )


def called_twice() -> keras.Model:
    x = keras.Input(SHAPE)
    layer = layers.GRU(4)
    return keras.Model(x, layers.Dense(1)(layers.Concatenate()([layer(x), layer(x * -2)])))


def save(name: str, model: keras.Model, *, form: str = "float32") -> None:
    """Convert a model for one example. Noise replaces training, without which the converter drops the biases."""
    rng = np.random.default_rng(0)
    for weight in model.trainable_weights:
        weight.assign(weight + rng.normal(0, 0.1, weight.shape))
    x = keras.Input(SHAPE, batch_size=None if form == "flex" else 1)
    converter = tf.lite.TFLiteConverter.from_keras_model(keras.Model(x, model(x)))
    if form in ("dynamic range", "float16"):
        converter.optimizations = [tf.lite.Optimize.DEFAULT]
    if form == "float16":
        converter.target_spec.supported_types = [tf.float16]
    if form == "flex":
        converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS, tf.lite.OpsSet.SELECT_TF_OPS]
    (DIRECTORY / f"{name}.tflite.zst").write_bytes(zstandard.compress(converter.convert(), 19))


def main() -> None:
    DIRECTORY.mkdir(exist_ok=True)
    keras.utils.set_random_seed(1)
    save("lstm", chain(layers.LSTM(4), layers.Dense(1)))
    save("classifier", chain(layers.SimpleRNN(4), layers.Dense(3, "softmax")))
    save("sequence", chain(layers.GRU(1, return_sequences=True)))
    save("stacked", stacked(), form="dynamic range")
    save("float16", chain(layers.GRU(4, return_sequences=True), layers.LSTM(4), layers.Dense(1)), form="float16")
    save("masked", chain(layers.Masking(), layers.LSTM(4, return_sequences=True), layers.Dense(1)))
    save("called_twice", called_twice())
    save("stateful", chain(layers.LSTM(4, stateful=True), layers.Dense(1), batch_size=1))
    save("flex", chain(layers.LSTM(4), layers.Dense(1)), form="flex")


if __name__ == "__main__":
    main()
