"""Covers YOLOv5 and FOMO heads as TensorFlow's converter writes them, with float32, float16 and 8-bit weights."""

import numpy as np
import pytest
from fleetfed_testing.deployed import changed, imported

from fleetfed.models.export.graph import interpreter_of
from fleetfed.shared.model.ordinary.application import OrdinaryModel, dequantize, quantize
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model

tf = pytest.importorskip("tensorflow")
pytestmark = pytest.mark.tensorflow

PICTURES = np.random.default_rng(0).random((4, 64, 128, 3), np.float32)
TYPES = "float32", "float16", "int8", "uint8"


def convolve(x, filters, stride=1):
    rng = np.random.default_rng([filters, *x.shape[1:]])
    kernel = rng.normal(0, x.shape[-1] ** -0.5, (1, 1, x.shape[-1], filters)).astype(np.float32)
    return tf.nn.conv2d(x, kernel, stride, "SAME") + rng.normal(0, 0.5, filters).astype(np.float32)


def yolov5_p6(x):
    """Four grids, three anchors and two classes."""
    lists = []
    for stride in (8, 2, 2, 2):
        x = tf.nn.silu(convolve(x, 8, stride))
        rows, columns = x.shape[1:3]
        y = tf.reshape(convolve(x, 21), [-1, rows * columns, 3, 7])
        corners = np.indices((rows, columns), np.float32)[::-1].reshape(2, -1, 1).transpose(1, 2, 0)
        center = (2 * tf.sigmoid(y[..., :2]) + (corners - 0.5)) / np.float32([columns, rows])
        size = tf.sigmoid(y[..., 2:4]) ** 2 * np.float32([[1, 2], [2, 1], [3, 3]]) / (2.0 * columns)
        lists.append(tf.reshape(tf.concat([center, size, tf.sigmoid(y[..., 4:7])], -1), [-1, rows * columns * 3, 7]))
    return tf.concat(lists, 1)


def fomo(x):
    """One class has low logits, so that the quantized range leaves the other one room to fall."""
    hidden = tf.nn.relu(convolve(tf.nn.relu6(convolve(x, 8, 8)), 32))
    return tf.nn.softmax(convolve(hidden, 3) + np.float32([0, -6, 0]))


def convert(function, kind, pictures):
    traced = tf.function(function).get_concrete_function(tf.TensorSpec((1, *pictures.shape[1:])))
    converter = tf.lite.TFLiteConverter.from_concrete_functions([traced], tf.Module())
    if kind != "float32":
        converter.optimizations = [tf.lite.Optimize.DEFAULT]
    if kind == "float16":
        converter.target_spec.supported_types = [tf.float16]
    elif kind != "float32":
        converter.representative_dataset = lambda: ([picture[None]] for picture in pictures)
        converter.inference_input_type = converter.inference_output_type = getattr(tf, kind)
    return converter.convert()


def answer(file):
    runtime = interpreter_of(file)
    runtime.allocate_tensors()
    (first,), (last,) = runtime.get_input_details(), runtime.get_output_details()
    runtime.set_tensor(first["index"], quantize(PICTURES[:1], first))
    runtime.invoke()
    return dequantize(runtime.get_tensor(last["index"]), last)


def assert_release_follows_training(built, pictures):
    file = changed(built, lambda weights: weights - 0.1)
    first, release = (OrdinaryModel(write_back(each, built.card).data, built.card) for each in (built.data, file))
    with Model(file, built.card) as runtime:
        np.testing.assert_allclose(release.infer(pictures), runtime.infer(pictures), atol=0.04)
    assert np.abs(release.infer(pictures) - first.infer(pictures)).max() > 0.05


@pytest.mark.parametrize("kind", TYPES)
def test_yolov5_with_four_grids_gains_a_class_and_is_written_back(kind) -> None:
    original = convert(yolov5_p6, kind, PICTURES)
    built = imported(original, add_classes=1, input_range=(0, 1))
    np.testing.assert_allclose(answer(write_back(built.data, built.card).data)[..., :7], answer(original), atol=1e-5)
    assert_release_follows_training(built, PICTURES)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("kind", ["float32", "int8"])
def test_fomo_is_written_back(kind, channels) -> None:
    pictures = PICTURES[..., :channels].copy()
    built = imported(convert(fomo, kind, pictures), train_classes=["1"], input_range=(0, 1))
    assert built.card.objects.grid == (8, 16)
    assert_release_follows_training(built, pictures)
