"""Covers exports in TFLite Micro: they run, and compute what LiteRT computes."""

from __future__ import annotations

import platform
from pathlib import Path

import numpy as np
import pytest
import zstandard

from fleetfed.models import zoo
from fleetfed.models.export.graph import interpreter_of
from fleetfed.models.export.inference import make_inference_file
from fleetfed.models.export.integer import make_integer_file
from fleetfed.sdk.models import build

pytestmark = [
    pytest.mark.tensorflow,
    pytest.mark.skipif(platform.machine() != "x86_64", reason="TFLite Micro has wheels only for x86-64"),
]

TASKS = {path.name: path for path in sorted((Path(__file__).parents[2] / "vectors").glob("task_*.tflite.zst"))}


def compare(export: bytes, reference: bytes, tolerance: float) -> None:
    """Run ``export`` in TFLite Micro and ``reference`` in LiteRT on the same random examples."""
    from tflite_micro.python.tflite_micro import runtime

    micro, random = runtime.Interpreter.from_bytes(export, arena_size=1 << 24), np.random.default_rng(1)
    layout, litert = interpreter_of(export), interpreter_of(reference).get_signature_runner("infer")
    signature = layout.get_signature_runner("infer")
    inputs, outputs = (
        [each["index"] for each in ends] for ends in (layout.get_input_details(), layout.get_output_details())
    )
    for _ in range(10):
        example = {}
        for name, detail in signature.get_input_details().items():
            # As indices, these values are both negative and positive.
            limit = 127 if detail["dtype"] == np.int8 else 3
            example[name] = random.uniform(-limit, limit, detail["shape"]).astype(detail["dtype"])
            micro.set_input(example[name], inputs.index(detail["index"]))
        micro.invoke()
        for name, expected in litert(**example).items():
            found = micro.get_output(outputs.index(signature.get_output_details()[name]["index"]))
            np.testing.assert_allclose(found.astype(float), expected, atol=tolerance)


@pytest.mark.parametrize("name", [*zoo.MODEL_NAMES, *TASKS])
def test_an_export_in_tflite_micro_matches_the_trainable_file(name: str) -> None:
    if name in TASKS:
        data = zstandard.ZstdDecompressor().decompressobj().decompress(TASKS[name].read_bytes())
    else:
        data = zoo.load(name).data
    compare(make_inference_file(data), data, 1e-4)


@pytest.mark.parametrize("name", ["digits", "wrist"])
def test_an_int8_export_in_tflite_micro_matches_litert(name: str) -> None:
    model = zoo.load(name)
    examples = np.random.default_rng(3).uniform(-1, 1, size=(50, *model.card.input_shape)).astype(np.float32)
    export = make_integer_file(model.data, model.card, examples)
    compare(export, export, 2)


def test_an_embedding_with_a_mask_in_tflite_micro_matches_the_trainable_file() -> None:
    import keras

    layers = keras.layers.Embedding(9, 4, mask_zero=True), keras.layers.GlobalAveragePooling1D()
    data = build(keras.Sequential([keras.Input((6,)), *layers, keras.layers.Dense(3, "softmax")])).model
    compare(make_inference_file(data), data, 1e-4)
