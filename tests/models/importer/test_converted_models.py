"""Covers whole models from TensorFlow's ordinary converter: import, training, writing back and exporting."""

from functools import cache

import numpy as np
import pytest
from fleetfed_testing.operator_cases import MARKS, Weights, tf

from fleetfed.models import zoo
from fleetfed.models.assembly.samples import distance
from fleetfed.models.export.graph import interpreter_of
from fleetfed.models.export.inference import make_inference_file
from fleetfed.models.export.integer import make_integer_file
from fleetfed.models.importer.build import build
from fleetfed.models.importer.network import read_network
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.model.ordinary import application
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.model.table import write_weights

pytestmark = MARKS
keras = tf.keras
layers = keras.layers
WORDS = 600


def mobile():
    """Has the blocks of MobileNetV2 and V3."""
    image = keras.Input((10, 10, 3))
    x = layers.Conv2D(8, 3, 2, "same", use_bias=False)(layers.Rescaling(2.0, -1.0)(image))
    skip = layers.Activation("hard_swish")(layers.BatchNormalization()(x))
    x = layers.ReLU(6.0)(layers.BatchNormalization()(layers.Conv2D(12, 1)(skip)))
    x = layers.ReLU(6.0)(layers.BatchNormalization()(layers.DepthwiseConv2D(3)(layers.ZeroPadding2D()(x))))
    gate = layers.Conv2D(4, 1, activation="relu")(layers.GlobalAveragePooling2D(keepdims=True)(x))
    x = x * layers.Conv2D(12, 1, activation="hard_sigmoid")(gate)
    x = layers.Conv2D(128, 1, activation="relu")(layers.Conv2D(8, 1)(x) + skip)
    return keras.Model(image, layers.Dense(3, "softmax")(layers.GlobalAveragePooling2D()(x)))


def sequential(shape, *parts, dtype="float32"):
    return keras.Sequential([keras.Input(shape, dtype=dtype), *parts])


def signal():
    first = layers.Conv1D(8, 3, padding="causal", dilation_rate=2, activation="relu"), layers.MaxPooling1D()
    second = layers.Conv1D(48, 3, activation="relu"), layers.AveragePooling1D(2), layers.Flatten()
    return sequential((16, 3), *first, *second, layers.Dense(3, "softmax"))


def autoencoder():
    down = layers.Conv2D(8, 3, 2, "same", activation="relu"), layers.Conv2D(16, 3, 2, "same", activation="relu")
    up = layers.Conv2DTranspose(8, 3, 2, "same", activation="relu"), layers.UpSampling2D(interpolation="bilinear")
    return sequential((8, 8, 1), *down, *up, layers.Conv2D(1, 3, padding="same", activation="sigmoid"))


def text():
    pooled = layers.Embedding(WORDS, 8), layers.GlobalAveragePooling1D()
    return sequential((6,), *pooled, layers.Dense(16, "relu"), layers.Dense(3, "softmax"), dtype="int32")


def gru():
    return sequential((3, 4), layers.GRU(20, unroll=True), layers.Dense(3, "softmax"))


def attention():
    steps = keras.Input((5, 4))
    x = layers.Dense(32)(steps)
    x = layers.LayerNormalization()(x + layers.MultiHeadAttention(2, 16)(x, x))
    x = layers.GlobalAveragePooling1D()(layers.Dense(32, "swish")(x))
    return keras.Model(steps, layers.Dense(3, "softmax")(x))


MODELS = {each.__name__: each for each in (mobile, signal, autoencoder, text, gru, attention)}
TOLERANCES = {"float32": 1e-4, "float16": 2e-3, "dynamic": 0.03, "int8": 0.06, "uint8": 0.06, "int16": 0.03}
"""The relative error of the scores that each form's rounding explains."""
IN_MICRO = ("float32", "int8")
FILES = [(name, form) for name in MODELS for form in TOLERANCES if form != "int16" or name == "signal"]


@cache
def source(name):
    """Return a Keras model and examples. No bias is zero, as after training."""
    keras.utils.set_random_seed(0)
    model, rng = MODELS[name](), np.random.default_rng(0)
    for weight in model.weights:
        weight.assign(weight + rng.uniform(-0.1, 0.1, weight.shape))
    # The last scores need a wide quantized range, because training does not keep them in it.
    bias = model.weights[-1]
    if bias.shape == (3,):
        bias.assign(bias + np.array([-1.5, 0, 1.5], np.float32))
    (fed,) = model.inputs
    x = rng.random((32, *fed.shape[1:])) * (WORDS if fed.dtype == "int32" else 1)
    return model, x.astype(fed.dtype)


@cache
def converted(name, form):
    model, x = source(name)
    # TFLite Micro cannot run the operators that compute shapes for any batch.
    batch = 1 if form in IN_MICRO else None
    traced = tf.function(model, autograph=False).get_concrete_function(tf.TensorSpec((batch, *x.shape[1:]), x.dtype))
    converter = tf.lite.TFLiteConverter.from_concrete_functions([traced])
    if form != "float32":
        converter.optimizations = [tf.lite.Optimize.DEFAULT]
    if form == "float16":
        converter.target_spec.supported_types = [tf.float16]
    if form in ("int8", "uint8", "int16"):
        converter.representative_dataset = lambda: ([each[None]] for each in x)
        converter.inference_output_type = tf.as_dtype(form)
        if x.dtype == np.float32:
            converter.inference_input_type = tf.as_dtype(form)
        converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS_INT8]
    if form == "int16":
        converter.target_spec.supported_ops = [
            tf.lite.OpsSet.EXPERIMENTAL_TFLITE_BUILTINS_ACTIVATIONS_INT16_WEIGHTS_INT8
        ]
    return bytes(converter.convert())


def trained(built, x):
    """Train a model toward its least likely class, or its mean output. Return its new file and its scores."""
    with Model(built.data, built.card) as model:
        before = model.infer(x)
        y = np.full(len(x), before.mean(0).argmin()) if built.card.classes else np.full_like(before, before.mean())
        losses = [model.train_epoch(x, y, optimizer=Adam(lr=2e-3), order=np.arange(len(x))) for _ in range(4)]
        assert losses[-1] < losses[0]
        data = bytearray(built.data)
        write_weights(data, built.card.table, model.get_weights())
        return bytes(data), model.infer(x)


@cache
def imported(name, form, **options):
    """Import a model with restored normalization. Return the examples, the model, and the results of `trained`."""
    x = source(name)[1]
    built = build(converted(name, form), ImportOptions(name=name, examples=x, **options))
    return x, built, *trained(built, x)


def in_litert(file, x):
    interpreter = interpreter_of(file)
    interpreter.allocate_tensors()
    (fed,), (output,) = interpreter.get_input_details(), interpreter.get_output_details()
    results = []
    for example in x:
        interpreter.set_tensor(fed["index"], application.quantize(example[None], fed))
        interpreter.invoke()
        results.append(application.dequantize(interpreter.get_tensor(output["index"]), output))
    return np.concatenate(results)


def in_micro(file, x):
    from tflite_micro.python.tflite_micro import runtime

    micro, layout = runtime.Interpreter.from_bytes(file, arena_size=1 << 22), interpreter_of(file)
    (fed,), (output,) = layout.get_input_details(), layout.get_output_details()
    results = []
    for example in x:
        micro.set_input(application.quantize(example[None], fed), 0)
        micro.invoke()
        results.append(application.dequantize(micro.get_output(0), output))
    return np.concatenate(results)


def convolutions(file):
    network = read_network(file)
    shapes = [network.tensors[node.outputs[0]].shape for node in network.nodes if "CONV" in node.kind]
    return sum(shape[1:3] != (1, 1) for shape in shapes)


def structure(file):
    """Return the operators of a file, and the quantization of all tensors that are not constants."""
    network = read_network(file)
    operators = [(node.kind, node.inputs, node.outputs) for node in network.nodes]
    return operators, [(each.dtype, each.limits) for each in network.tensors if each.raw is None]


@pytest.mark.parametrize(("name", "form"), FILES)
def test_written_back_file_keeps_its_structure_and_matches_the_trained_model(name, form):
    original = converted(name, form)
    x, built, file, scores = imported(name, form)
    written = write_back(file, built.card).data
    assert len(written) == len(original)
    assert structure(written) == structure(original)
    error = distance(in_litert(written, x), scores)
    assert error < TOLERANCES[form]
    assert error < distance(in_litert(original, x), scores) / 2
    # TFLite Micro cannot run Keras's embedding, which selects between integers.
    if form in IN_MICRO and name != "text":
        assert distance(in_micro(written, x), scores) < TOLERANCES[form]


@pytest.mark.parametrize("form", ["float32", "float16", "dynamic", "int8"])
def test_untrained_model_is_written_back_unchanged(form):
    original = converted("signal", form)
    built = build(original, ImportOptions(name="signal"))
    assert write_back(built.data, built.card).data == original


def test_legacy_uint8_file_trains_and_is_written_back():
    w, x = Weights(), np.random.default_rng(0).random((32, 6, 6, 3), np.float32)
    with tf.Graph().as_default(), tf.compat.v1.Session() as session:
        image = tf.compat.v1.placeholder(tf.float32, (1, 6, 6, 3), "image")
        y = tf.nn.relu6(tf.nn.conv2d(image, w(3, 3, 3, 4), 2, "SAME") + w(4))
        side = tf.nn.relu6(tf.nn.depthwise_conv2d(y, w(3, 3, 4, 2), [1] * 4, "SAME") + w(8))
        y = tf.nn.avg_pool2d(tf.concat([tf.nn.max_pool2d(y, 3, 1, "SAME"), side], -1), 3, 2, "VALID")
        y = tf.nn.softmax(tf.squeeze(tf.nn.conv2d(y, w(1, 1, 12, 3), 1, "SAME") + w(3), [1, 2]))
        converter = tf.compat.v1.lite.TFLiteConverter.from_session(session, [image], [y])
    converter.inference_type, converter.default_ranges_stats = tf.uint8, (-6, 6)
    converter.quantized_input_stats = {"image": (128, 128)}
    original = bytes(converter.convert())
    assert {each.dtype.name for each in read_network(original).tensors} == {"uint8", "int32"}
    built = build(original, ImportOptions(name="legacy", examples=x))
    file, scores = trained(built, x)
    error = distance(in_litert(write_back(file, built.card).data, x), scores)
    assert error < min(TOLERANCES["uint8"], distance(in_litert(original, x), scores) / 2)


EXPORTED: list[tuple[str, str, dict[str, object]]] = [(name, "float32", {}) for name in MODELS] + [
    ("mobile", "int8", {}),
    ("mobile", "float32", {"classes": 5}),
    ("mobile", "int8", {"classes": 5, "last_layers": 1}),
    ("signal", "int8", {"add_classes": 1}),
]


@pytest.mark.parametrize(("name", "form", "options"), EXPORTED, ids=str)
def test_export_runs_in_litert_and_micro_and_imports_again(name, form, options):
    x, built, file, scores = imported(name, form, **options)
    export = make_inference_file(file)
    assert distance(in_litert(export, x), scores) < 1e-4
    assert distance(in_micro(export, x), scores) < 1e-4
    assert convolutions(export) >= convolutions(converted(name, form))
    again = build(export, ImportOptions(name=name))
    with Model(again.data, again.card) as model:
        assert distance(model.infer(x), scores) < 1e-4
    assert again.card.parameters >= sum(slot.size for slot in built.card.tensors if slot.name.endswith("kernel"))


@pytest.mark.parametrize(("name", "form", "options"), EXPORTED, ids=str)
def test_int8_export_matches_the_trained_model(name, form, options):
    x, built, file, scores = imported(name, form, **options)
    export = make_integer_file(file, built.card, x)
    assert distance(in_litert(export, x), scores) < TOLERANCES["int8"]
    assert distance(in_micro(export, x), scores) < TOLERANCES["int8"]


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_export_of_a_keras_model_imports_and_trains(name):
    ready = zoo.load(name)
    x = np.random.default_rng(0).random((32, *ready.card.input_shape), np.float32)
    built = build(make_inference_file(ready.data), ImportOptions(name=name))
    with Model(built.data, built.card) as imported, Model(ready.data, ready.card) as model:
        assert distance(imported.infer(x), model.infer(x)) < 1e-4
    trained(built, x)
