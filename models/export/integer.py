"""Create an int8 file for the Edge TPU and microcontrollers, using TensorFlow's quantizer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from fleetfed.models.export.folding import resolve_shapes
from fleetfed.models.export.graph import Graph, Operator, parse, write
from fleetfed.models.export.inference import make_inference_file
from fleetfed.models.export.standardization import standardize
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import extras

MAX_CALIBRATION_EXAMPLES: Final = 500
"""More examples hardly change the calibrated ranges."""


def make_integer_file(data: bytes, card: ModelCard, examples: Array) -> bytes:
    """Turn a model file into one that computes with integers only, from its inputs to its outputs.

    If the model standardizes its input or its targets, the new file takes or returns standardized values.

    Args:
        data: a .tflite that infers and trains.
        card: the model file's card.
        examples: representative examples, as `Dataset.batch` returns them. The first `MAX_CALIBRATION_EXAMPLES` of them
            calibrate the quantization ranges.

    Raises:
        ConfigError: TensorFlow is not installed, or the model has an operation without an integer form.
    """
    extras.require("model", "tensorflow", purpose="exporting an int8 model")
    examples = standardize(examples, card)
    float_file = make_inference_file(data, unpack=True, standardized=card)
    graph = Graph(parse(float_file), 0)
    input_names = {end.tensorIndex: end.name.decode() for end in graph.model.signatureDefs[0].inputs}
    names = [input_names[int(tensor)] for tensor in graph.body.inputs]
    if next(graph.operators(Operator.WHILE), None) is not None:
        raise ConfigError(
            "recurrent layers cannot be exported as int8; export with --keras and convert the result with TensorFlow"
        )
    from fleetfed.models.builder import environment

    environment.require_tensorflow()
    import tensorflow as tf

    # The public converter cannot start from a .tflite, so call its two internal quantization steps directly.
    from tensorflow.lite.python.convert import mlir_quantize
    from tensorflow.lite.python.optimize.calibrator import Calibrator

    def feeds() -> Iterator[list[Array]]:
        for example in examples[:MAX_CALIBRATION_EXAMPLES]:
            parts = [example] if examples.dtype.names is None else [example[name] for name in names]
            yield [np.asarray(part)[None] for part in parts]

    try:
        with environment.quiet_converter():
            calibrated = Calibrator(float_file).calibrate(feeds)
            quantized = mlir_quantize(
                calibrated, fully_quantize=True, input_data_type=tf.int8, output_data_type=tf.int8
            )
    # The calibrator and the quantizer raise many unrelated exception types.
    except Exception as error:
        raise ConfigError(f"TensorFlow's quantizer rejected the model: {error}") from error
    # The quantizer stores length 1 for a first axis that is a multiple of the batch size. TFLite Micro relies on the
    # stored lengths, so restore them.
    model = parse(bytes(quantized))
    resolve_shapes(model)
    return write(model)
