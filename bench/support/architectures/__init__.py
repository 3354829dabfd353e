"""Architectures that people run at the edge, as their authors publish them, each compiled as they do.

from bench.support.architectures import ARCHITECTURES
model = ARCHITECTURES["mlperf_resnet8"]()
"""

from __future__ import annotations

from collections.abc import Callable

import keras

from bench.support.architectures import images, motion, sound, tables, text

WELL_KNOWN: tuple[Callable[[], keras.Model], ...] = (
    sound.mlperf_keywords,
    images.mlperf_resnet8,
    images.mlperf_mobilenet,
    sound.mlperf_autoencoder,
    images.tensorflow_on_device,
    images.tensorflow_quickstart,
    images.keras_mnist,
    images.keras_mnist_rescaling,
    images.keras_mnist_normalization,
    motion.uci_har_cnn,
    motion.uci_har_lstm,
    motion.uci_har_gru,
    motion.ecg_cnn,
    motion.magic_wand,
    motion.edge_impulse_motion,
    images.mobilenet_v2_frozen,
    tables.auto_mpg,
    tables.keras_weather,
    tables.sonar,
    images.flox_cifar,
    images.mcmahan_cnn,
    images.lenet5,
)
FURTHER: tuple[Callable[[], keras.Model], ...] = (
    images.mobilenet_v3,
    images.shufflenet,
    images.densenet,
    images.resnet_group_norm,
    images.tensorflow_advanced,
    images.mtcnn_rnet,
    images.keras_segmentation,
    images.keras_autoencoder,
    sound.tensorflow_commands,
    motion.deep_conv_lstm,
    motion.keras_transformer,
    motion.temporal_cnn,
    motion.eegnet,
    tables.wide_and_deep,
    text.keras_bidirectional,
)
ARCHITECTURES = {make.__name__: make for make in (*WELL_KNOWN, *FURTHER)}
