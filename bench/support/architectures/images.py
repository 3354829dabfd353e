"""Models for images: classification, segmentation, reconstruction."""

from __future__ import annotations

import keras
import numpy as np
from keras import layers, losses, optimizers, regularizers


def flox_cifar() -> keras.Model:
    """FLoX's CNN for CIFAR-10 and its ten animals (Kotsehub et al. 2022; `examples` of its repository)."""
    model = keras.Sequential(
        [
            keras.Input((32, 32, 3)),
            layers.Conv2D(32, 3, activation="relu"),
            layers.Conv2D(32, 3, activation="relu"),
            layers.MaxPooling2D(),
            layers.Conv2D(64, 3, activation="relu"),
            layers.Conv2D(64, 3, activation="relu"),
            layers.MaxPooling2D(),
            layers.Flatten(),
            layers.Dropout(0.5),
            layers.Dense(128, activation="relu"),
            layers.Dense(10, activation="softmax"),
        ]
    )
    model.compile(optimizer="adam", loss="sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def lenet5() -> keras.Model:
    """LeNet-5 (LeCun et al. 1998), as it is written in Keras today: 61,706 parameters."""
    model = keras.Sequential(
        [
            keras.Input((28, 28, 1)),
            layers.Conv2D(6, 5, padding="same", activation="tanh"),
            layers.AveragePooling2D(2),
            layers.Conv2D(16, 5, activation="tanh"),
            layers.AveragePooling2D(2),
            layers.Flatten(),
            layers.Dense(120, activation="tanh"),
            layers.Dense(84, activation="tanh"),
            layers.Dense(10, activation="softmax"),
        ]
    )
    model.compile(optimizer=optimizers.SGD(0.1), loss="sparse_categorical_crossentropy")
    return model


def mcmahan_cnn() -> keras.Model:
    """The CNN that federated averaging was shown with (McMahan et al. 2017): 1,663,370 parameters."""
    model = keras.Sequential(
        [
            keras.Input((28, 28, 1)),
            layers.Conv2D(32, 5, padding="same", activation="relu"),
            layers.MaxPooling2D(),
            layers.Conv2D(64, 5, padding="same", activation="relu"),
            layers.MaxPooling2D(),
            layers.Flatten(),
            layers.Dense(512, activation="relu"),
            layers.Dense(10, activation="softmax"),
        ]
    )
    model.compile(optimizer=optimizers.SGD(0.1), loss="sparse_categorical_crossentropy")
    return model


def tensorflow_quickstart() -> keras.Model:
    """TensorFlow's "Quickstart for beginners" (tensorflow.org/tutorials/quickstart/beginner)."""
    model = keras.Sequential(
        [
            keras.Input((28, 28)),
            layers.Flatten(),
            layers.Dense(128, activation="relu"),
            layers.Dropout(0.2),
            layers.Dense(10),
        ]
    )
    model.compile(optimizer="adam", loss=losses.SparseCategoricalCrossentropy(from_logits=True), metrics=["accuracy"])
    return model


def tensorflow_on_device() -> keras.Model:
    """TensorFlow Lite's "On-Device Training" example (ai.google.dev/edge/litert, `on_device_training`)."""
    model = keras.Sequential(
        [keras.Input((28, 28)), layers.Flatten(), layers.Dense(128, activation="relu"), layers.Dense(10)]
    )
    model.compile(optimizer="sgd", loss=losses.CategoricalCrossentropy(from_logits=True))
    return model


def _keras_mnist(*first: keras.Layer) -> keras.Model:
    model = keras.Sequential(
        [
            keras.Input((28, 28, 1)),
            *first,
            layers.Conv2D(32, 3, activation="relu"),
            layers.MaxPooling2D(),
            layers.Conv2D(64, 3, activation="relu"),
            layers.MaxPooling2D(),
            layers.Flatten(),
            layers.Dropout(0.5),
            layers.Dense(10, activation="softmax"),
        ]
    )
    model.compile(loss="categorical_crossentropy", optimizer="adam", metrics=["accuracy"])
    return model


def keras_mnist() -> keras.Model:
    """Keras's "Simple MNIST convnet" (keras.io/examples/vision/mnist_convnet)."""
    return _keras_mnist()


def keras_mnist_rescaling() -> keras.Model:
    """The same with the pixels' scale in the model: a Rescaling layer, as Keras's preprocessing guide advises."""
    return _keras_mnist(layers.Rescaling(1 / 255))


def keras_mnist_normalization() -> keras.Model:
    """The same with a Normalization layer that was adapted to the pixels."""
    layer = layers.Normalization(axis=-1)
    layer.adapt(np.random.default_rng(0).integers(0, 256, (64, 28, 28, 1)).astype(np.float32))
    return _keras_mnist(layer)


def mlperf_resnet8() -> keras.Model:
    """MLPerf Tiny's image classification: ResNet-8 for CIFAR-10 (mlcommons/tiny, `resnet_v1_eembc`)."""

    def convolution(filters: int, size: int, strides: int = 1) -> keras.Layer:
        return layers.Conv2D(
            filters,
            size,
            strides=strides,
            padding="same",
            kernel_initializer="he_normal",
            kernel_regularizer=regularizers.L2(1e-4),
        )

    inputs = keras.Input((32, 32, 3))
    x = layers.Activation("relu")(layers.BatchNormalization()(convolution(16, 3)(inputs)))
    for filters, strides in ((16, 1), (32, 2), (64, 2)):
        y = layers.Activation("relu")(layers.BatchNormalization()(convolution(filters, 3, strides)(x)))
        y = layers.BatchNormalization()(convolution(filters, 3)(y))
        x = x if strides == 1 else convolution(filters, 1, strides)(x)
        x = layers.Activation("relu")(layers.Add()([x, y]))
    x = layers.Flatten()(layers.AveragePooling2D(8)(x))
    outputs = layers.Dense(10, activation="softmax", kernel_initializer="he_normal")(x)
    model = keras.Model(inputs, outputs)
    model.compile(optimizer="adam", loss="categorical_crossentropy", metrics=["accuracy"])
    return model


def mlperf_mobilenet() -> keras.Model:
    """MLPerf Tiny's visual wake words: MobileNetV1 0.25, 96x96 (mlcommons/tiny, `vww_model`)."""

    def normalized(x: keras.KerasTensor, layer: keras.Layer) -> keras.KerasTensor:
        return layers.Activation("relu")(layers.BatchNormalization()(layer(x)))

    penalty = regularizers.L2(1e-4)
    options = {"padding": "same", "kernel_initializer": "he_normal", "kernel_regularizer": penalty}
    depthwise = {
        "padding": "same",
        "depthwise_initializer": "he_normal",
        "depthwise_regularizer": regularizers.L2(1e-4),
    }
    inputs = keras.Input((96, 96, 3))
    x = normalized(inputs, layers.Conv2D(8, 3, strides=2, **options))
    for filters, strides in [
        (16, 1),
        (32, 2),
        (32, 1),
        (64, 2),
        (64, 1),
        (128, 2),
        *[(128, 1)] * 5,
        (256, 2),
        (256, 1),
    ]:
        x = normalized(x, layers.DepthwiseConv2D(3, strides=strides, **depthwise))
        x = normalized(x, layers.Conv2D(filters, 1, **options))
    x = layers.Flatten()(layers.AveragePooling2D(3)(x))
    model = keras.Model(inputs, layers.Dense(2, activation="softmax")(x))
    model.compile(optimizer="adam", loss="categorical_crossentropy", metrics=["accuracy"])
    return model


def mobilenet_v2_frozen() -> keras.Model:
    """TensorFlow's "Transfer learning and fine-tuning": a frozen MobileNetV2 and a new head (cats or dogs).

    The tutorial's random flips and rotations are left out: they belong to the data, not to the model.
    """
    base = keras.applications.MobileNetV2(input_shape=(160, 160, 3), include_top=False, weights=None)
    base.trainable = False
    inputs = keras.Input((160, 160, 3))
    x = base(keras.applications.mobilenet_v2.preprocess_input(inputs), training=False)
    x = layers.Dropout(0.2)(layers.GlobalAveragePooling2D()(x))
    model = keras.Model(inputs, layers.Dense(1, activation="sigmoid")(x))
    model.compile(optimizer=optimizers.Adam(1e-4), loss=losses.BinaryCrossentropy(), metrics=["accuracy"])
    return model


# Further ones.


def mobilenet_v3() -> keras.Model:
    """MobileNetV3 small of `keras.applications`, all of it trained: squeeze-and-excite, hard swish; 96x96."""
    model = keras.applications.MobileNetV3Small(
        input_shape=(96, 96, 3), alpha=0.75, weights=None, classes=10, include_preprocessing=True
    )
    model.compile(optimizer="adam", loss="sparse_categorical_crossentropy")
    return model


def shufflenet() -> keras.Model:
    """ShuffleNet (Zhang et al. 2018): grouped 1x1 convolutions and a channel shuffle; 3 groups, 0.25x, for 32x32."""
    groups = 3

    def unit(x: keras.KerasTensor, filters: int, strides: int) -> keras.KerasTensor:
        height, width, before = x.shape[1:]
        y = layers.Conv2D(filters // 4, 1, groups=groups if before % groups == 0 else 1, use_bias=False)(x)
        y = layers.ReLU()(layers.BatchNormalization()(y))
        y = layers.Reshape((height, width, groups, filters // 4 // groups))(y)
        y = layers.Reshape((height, width, filters // 4))(layers.Permute((1, 2, 4, 3))(y))
        y = layers.DepthwiseConv2D(3, strides=strides, padding="same", use_bias=False)(y)
        y = layers.BatchNormalization()(y)
        after = filters if strides == 1 else filters - before
        y = layers.BatchNormalization()(layers.Conv2D(after, 1, groups=groups, use_bias=False)(y))
        if strides == 1:
            return layers.ReLU()(layers.Add()([x, y]))
        return layers.ReLU()(layers.Concatenate()([layers.AveragePooling2D(3, 2, padding="same")(x), y]))

    inputs = keras.Input((32, 32, 3))
    x = layers.ReLU()(layers.BatchNormalization()(layers.Conv2D(24, 3, padding="same", use_bias=False)(inputs)))
    for filters, repeats in ((60, 3), (120, 3)):
        for i in range(repeats):
            x = unit(x, filters, 2 if i == 0 else 1)
    x = layers.GlobalAveragePooling2D()(x)
    model = keras.Model(inputs, layers.Dense(10, activation="softmax")(x))
    model.compile(optimizer=optimizers.SGD(0.05, momentum=0.9), loss="sparse_categorical_crossentropy")
    return model


def densenet() -> keras.Model:
    """A small DenseNet-BC for CIFAR-10 (Huang et al. 2017): growth 12, 3 blocks of 4 layers."""

    def convolution(x: keras.KerasTensor, filters: int, size: int) -> keras.KerasTensor:
        x = layers.ReLU()(layers.BatchNormalization()(x))
        return layers.Conv2D(filters, size, padding="same", use_bias=False)(x)

    inputs = keras.Input((32, 32, 3))
    x = layers.Conv2D(24, 3, padding="same", use_bias=False)(inputs)
    for block in range(3):
        for _ in range(4):
            x = layers.Concatenate()([x, convolution(convolution(x, 48, 1), 12, 3)])
        if block < 2:
            x = layers.AveragePooling2D(2)(convolution(x, x.shape[-1] // 2, 1))
    x = layers.GlobalAveragePooling2D()(layers.ReLU()(layers.BatchNormalization()(x)))
    model = keras.Model(inputs, layers.Dense(10, activation="softmax")(x))
    model.compile(
        optimizer=optimizers.SGD(0.1, momentum=0.9, nesterov=True),
        loss=losses.CategoricalCrossentropy(label_smoothing=0.1),
    )
    return model


def resnet_group_norm() -> keras.Model:
    """ResNet-14 for CIFAR-10 with group normalization, as advised for skewed devices (Hsieh et al. 2020)."""

    def convolution(x: keras.KerasTensor, filters: int, strides: int = 1, size: int = 3) -> keras.KerasTensor:
        x = layers.Conv2D(filters, size, strides=strides, padding="same", use_bias=False)(x)
        return layers.GroupNormalization(groups=8)(x)

    inputs = keras.Input((32, 32, 3))
    x = layers.ReLU()(convolution(inputs, 16))
    for filters, strides in ((16, 1), (16, 1), (32, 2), (32, 1), (64, 2), (64, 1)):
        y = convolution(layers.ReLU()(convolution(x, filters, strides)), filters)
        x = x if strides == 1 else convolution(x, filters, strides, 1)
        x = layers.ReLU()(layers.Add()([x, y]))
    model = keras.Model(inputs, layers.Dense(10)(layers.GlobalAveragePooling2D()(x)))
    model.compile(
        optimizer=optimizers.SGD(0.05, momentum=0.9, weight_decay=1e-4),
        loss=losses.SparseCategoricalCrossentropy(from_logits=True),
    )
    return model


@keras.saving.register_keras_serializable("fleetfed_bench")
class MyModel(keras.Model):  # type: ignore[misc]
    def __init__(self, **options: object) -> None:
        super().__init__(**options)
        self.conv1 = layers.Conv2D(32, 3, activation="relu")
        self.flatten = layers.Flatten()
        self.d1 = layers.Dense(128, activation="relu")
        self.d2 = layers.Dense(10)

    def call(self, x: keras.KerasTensor) -> keras.KerasTensor:
        return self.d2(self.d1(self.flatten(self.conv1(x))))


def tensorflow_advanced() -> keras.Model:
    """TensorFlow's "Quickstart for experts": a subclassed model (tensorflow.org/tutorials/quickstart/advanced)."""
    model = MyModel()
    model.compile(optimizer="adam", loss=losses.SparseCategoricalCrossentropy(from_logits=True))
    model(np.zeros((1, 28, 28, 1), np.float32))  # as the first batch does: only now has it weights and a shape
    return model


def mtcnn_rnet() -> keras.Model:
    """MTCNN's second stage, face or none (Zhang et al. 2016): PReLU shared over the pixels, overlapping pools."""
    model = keras.Sequential(
        [
            keras.Input((24, 24, 3)),
            layers.Conv2D(28, 3),
            layers.PReLU(shared_axes=[1, 2]),
            layers.MaxPooling2D(3, 2, padding="same"),
            layers.Conv2D(48, 3),
            layers.PReLU(shared_axes=[1, 2]),
            layers.MaxPooling2D(3, 2),
            layers.Conv2D(64, 2),
            layers.PReLU(shared_axes=[1, 2]),
            layers.Permute((3, 2, 1)),
            layers.Flatten(),
            layers.Dense(128),
            layers.PReLU(),
            layers.Dense(2, activation="softmax"),
        ]
    )
    model.compile(optimizer="adam", loss="categorical_crossentropy")
    return model


def keras_segmentation() -> keras.Model:
    """Keras's "Image segmentation with a U-Net-like architecture" (keras.io), for 32x32 and half its channels."""
    inputs = keras.Input((32, 32, 3))
    x = layers.Conv2D(16, 3, strides=2, padding="same")(inputs)
    x = layers.Activation("relu")(layers.BatchNormalization()(x))
    previous = x
    for filters in (32, 64, 128):
        for _ in range(2):
            x = layers.SeparableConv2D(filters, 3, padding="same")(layers.Activation("relu")(x))
            x = layers.BatchNormalization()(x)
        x = layers.MaxPooling2D(3, strides=2, padding="same")(x)
        x = previous = layers.add([x, layers.Conv2D(filters, 1, strides=2, padding="same")(previous)])
    for filters in (128, 64, 32, 16):
        for _ in range(2):
            x = layers.Conv2DTranspose(filters, 3, padding="same")(layers.Activation("relu")(x))
            x = layers.BatchNormalization()(x)
        x = layers.UpSampling2D(2)(x)
        residual = layers.Conv2D(filters, 1, padding="same")(layers.UpSampling2D(2)(previous))
        x = previous = layers.add([x, residual])
    model = keras.Model(inputs, layers.Conv2D(3, 3, activation="softmax", padding="same")(x))
    model.compile(optimizer=optimizers.Adam(1e-4), loss="sparse_categorical_crossentropy")
    return model


def keras_autoencoder() -> keras.Model:
    """Keras's "Convolutional autoencoder for image denoising" (keras.io): transposed convolutions."""
    model = keras.Sequential(
        [
            keras.Input((28, 28, 1)),
            layers.Conv2D(32, 3, activation="relu", padding="same"),
            layers.MaxPooling2D(2, padding="same"),
            layers.Conv2D(32, 3, activation="relu", padding="same"),
            layers.MaxPooling2D(2, padding="same"),
            layers.Conv2DTranspose(32, 3, strides=2, activation="relu", padding="same"),
            layers.Conv2DTranspose(32, 3, strides=2, activation="relu", padding="same"),
            layers.Conv2D(1, 3, activation="sigmoid", padding="same"),
        ]
    )
    model.compile(optimizer="adam", loss="binary_crossentropy")
    return model
