"""Models for motion and the body: accelerometers, heart beats, brain waves."""

from __future__ import annotations

import keras
from keras import constraints, layers, optimizers, regularizers


def uci_har_cnn() -> keras.Model:
    """1D CNN for UCI-HAR (machinelearningmastery.com, "1D convolutional neural network ... activity recognition")."""
    model = keras.Sequential(
        [
            keras.Input((128, 9)),
            layers.Conv1D(64, 3, activation="relu"),
            layers.Conv1D(64, 3, activation="relu"),
            layers.Dropout(0.5),
            layers.MaxPooling1D(2),
            layers.Flatten(),
            layers.Dense(100, activation="relu"),
            layers.Dense(6, activation="softmax"),
        ]
    )
    model.compile(loss="categorical_crossentropy", optimizer="adam", metrics=["accuracy"])
    return model


def _uci_har_recurrent(layer: keras.Layer) -> keras.Model:
    model = keras.Sequential(
        [
            keras.Input((128, 9)),
            layer,
            layers.Dropout(0.5),
            layers.Dense(100, activation="relu"),
            layers.Dense(6, activation="softmax"),
        ]
    )
    model.compile(loss="categorical_crossentropy", optimizer="adam", metrics=["accuracy"])
    return model


def uci_har_lstm() -> keras.Model:
    """LSTM for UCI-HAR (machinelearningmastery.com, "LSTMs for human activity recognition")."""
    return _uci_har_recurrent(layers.LSTM(100))


def uci_har_gru() -> keras.Model:
    """The same with a GRU."""
    return _uci_har_recurrent(layers.GRU(100))


def wrist_lstm() -> keras.Model:
    """LSTM for windows of a wrist accelerometer: 128 samples of 3 axes, 14 activities (HMP data set)."""
    model = keras.Sequential([keras.Input((128, 3)), layers.LSTM(32), layers.Dense(14, activation="softmax")])
    model.compile(loss="sparse_categorical_crossentropy", optimizer="adam", metrics=["accuracy"])
    return model


def ecg_cnn() -> keras.Model:
    """1D residual CNN for heart beats of MIT-BIH (Kachuee, Fazeli, Sarrafzadeh 2018): 187 samples, 5 classes."""
    inputs = keras.Input((187, 1))
    x = layers.Conv1D(32, 5)(inputs)
    for _ in range(5):
        y = layers.Conv1D(32, 5, activation="relu", padding="same")(x)
        y = layers.Conv1D(32, 5, padding="same")(y)
        x = layers.MaxPooling1D(5, strides=2)(layers.Activation("relu")(layers.Add()([x, y])))
    x = layers.Dense(32, activation="relu")(layers.Flatten()(x))
    x = layers.Dense(32, activation="relu")(x)
    model = keras.Model(inputs, layers.Dense(5, activation="softmax")(x))
    model.compile(optimizer=optimizers.Adam(1e-3), loss="categorical_crossentropy", metrics=["accuracy"])
    return model


def magic_wand() -> keras.Model:
    """TFLite Micro's magic wand: gestures from 128 samples of an accelerometer (tflite-micro, `train.py`)."""
    model = keras.Sequential(
        [
            keras.Input((128, 3, 1)),
            layers.Conv2D(8, (4, 3), padding="same", activation="relu"),
            layers.MaxPooling2D((3, 3)),
            layers.Dropout(0.1),
            layers.Conv2D(16, (4, 1), padding="same", activation="relu"),
            layers.MaxPooling2D((3, 1), padding="same"),
            layers.Dropout(0.1),
            layers.Flatten(),
            layers.Dense(16, activation="relu"),
            layers.Dropout(0.1),
            layers.Dense(4, activation="softmax"),
        ]
    )
    model.compile(optimizer="adam", loss="sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def edge_impulse_motion() -> keras.Model:
    """Edge Impulse's "Continuous motion recognition": 33 spectral features, with its penalty on activities."""
    penalty = regularizers.L1(1e-5)
    model = keras.Sequential(
        [
            keras.Input((33,)),
            layers.Dense(20, activation="relu", activity_regularizer=penalty),
            layers.Dense(10, activation="relu", activity_regularizer=penalty),
            layers.Dense(4, activation="softmax"),
        ]
    )
    model.compile(loss="categorical_crossentropy", optimizer=optimizers.Adam(5e-4), metrics=["accuracy"])
    return model


# Further ones.


def deep_conv_lstm() -> keras.Model:
    """DeepConvLSTM (Ordóñez and Roggen 2016) on UCI-HAR's windows: 4 convolutions in time, 2 LSTMs."""
    inputs = keras.Input((128, 9))
    x = layers.Reshape((128, 9, 1))(inputs)
    for _ in range(4):
        x = layers.Conv2D(16, (5, 1), strides=(2 if x.shape[1] > 32 else 1, 1), activation="relu")(x)
    x = layers.Reshape((x.shape[1], -1))(x)
    x = layers.LSTM(64, return_sequences=True)(layers.Dropout(0.5)(x))
    x = layers.LSTM(64)(layers.Dropout(0.5)(x))
    model = keras.Model(inputs, layers.Dense(6, activation="softmax")(x))
    model.compile(optimizer=optimizers.RMSprop(1e-3), loss="sparse_categorical_crossentropy")
    return model


def keras_transformer() -> keras.Model:
    """Keras's "Timeseries classification with a Transformer model" (keras.io), on 128 x 9 and with 2 blocks."""
    inputs = x = keras.Input((128, 9))
    for _ in range(2):
        y = layers.MultiHeadAttention(key_dim=16, num_heads=4, dropout=0.25)(x, x)
        y = layers.LayerNormalization(epsilon=1e-6)(layers.Dropout(0.25)(y))
        residual = y + x
        y = layers.Conv1D(4, 1, activation="relu")(residual)
        y = layers.Conv1D(9, 1)(layers.Dropout(0.25)(y))
        x = layers.LayerNormalization(epsilon=1e-6)(y) + residual
    x = layers.GlobalAveragePooling1D(data_format="channels_last")(x)
    x = layers.Dropout(0.4)(layers.Dense(128, activation="relu")(x))
    model = keras.Model(inputs, layers.Dense(6, activation="softmax")(x))
    model.compile(loss="sparse_categorical_crossentropy", optimizer=optimizers.Adam(1e-4))
    return model


def temporal_cnn() -> keras.Model:
    """Temporal convolutional network (Bai, Kolter, Koltun 2018): causal, dilated, residual; one value per step."""
    inputs = x = keras.Input((128, 9))
    for dilation in (1, 2, 4, 8):
        y = x
        for _ in range(2):
            y = layers.Conv1D(24, 3, padding="causal", dilation_rate=dilation, activation="relu")(y)
            y = layers.SpatialDropout1D(0.1)(y)
        x = x if x.shape[-1] == 24 else layers.Conv1D(24, 1)(x)
        x = layers.Activation("relu")(layers.Add()([x, y]))
    model = keras.Model(inputs, layers.Dense(1)(x))
    model.compile(optimizer=optimizers.Adam(2e-3, clipnorm=0.4), loss="huber")
    return model


def eegnet() -> keras.Model:
    """EEGNet-8,2 (Lawhern et al. 2018; vlawhern/arl-eegmodels): 8 electrodes, 128 samples, limits on the norms."""
    inputs = keras.Input((8, 128, 1))
    x = layers.BatchNormalization()(layers.Conv2D(8, (1, 64), padding="same", use_bias=False)(inputs))
    x = layers.DepthwiseConv2D(
        (8, 1), use_bias=False, depth_multiplier=2, depthwise_constraint=constraints.MaxNorm(1.0)
    )(x)
    x = layers.AveragePooling2D((1, 4))(layers.Activation("elu")(layers.BatchNormalization()(x)))
    x = layers.SeparableConv2D(16, (1, 16), use_bias=False, padding="same")(layers.Dropout(0.5)(x))
    x = layers.AveragePooling2D((1, 8))(layers.Activation("elu")(layers.BatchNormalization()(x)))
    x = layers.Flatten()(layers.Dropout(0.5)(x))
    x = layers.Dense(4, kernel_constraint=constraints.MaxNorm(0.25))(x)
    model = keras.Model(inputs, layers.Activation("softmax")(x))
    model.compile(loss="categorical_crossentropy", optimizer="adam", metrics=["accuracy"])
    return model
