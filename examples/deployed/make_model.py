"""Train the tutorial's deployed model, and convert it to int8 with TensorFlow's ordinary converter.

The result, digits_int8.tflite, is in this directory already. Only this script needs TensorFlow.
"""

from pathlib import Path

import keras
import tensorflow as tf
from keras import layers
from sklearn.datasets import load_digits

images, labels = load_digits(return_X_y=True)
x, y = (images[:600] / 16).astype("float32").reshape(-1, 8, 8, 1), labels[:600]
keras.utils.set_random_seed(1)
model = keras.Sequential(
    [
        keras.Input((8, 8, 1)),
        layers.Conv2D(16, 3, padding="same"),
        layers.BatchNormalization(momentum=0.9),
        layers.ReLU(),
        layers.Conv2D(32, 3, strides=2),
        layers.BatchNormalization(momentum=0.9),
        layers.ReLU(),
        layers.Flatten(),
        layers.Dense(10, "softmax"),
    ]
)
model.compile("adam", "sparse_categorical_crossentropy")
model.fit(x, y, epochs=20, verbose=0)

converter = tf.lite.TFLiteConverter.from_keras_model(model)
converter.optimizations = [tf.lite.Optimize.DEFAULT]
converter.representative_dataset = lambda: ([each[None]] for each in x)
converter.inference_input_type = converter.inference_output_type = tf.int8
Path(__file__).with_name("digits_int8.tflite").write_bytes(converter.convert())
