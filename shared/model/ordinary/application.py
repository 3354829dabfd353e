"""Run an original or written-back file as an application does, with the inputs and outputs of its trainable model."""

from __future__ import annotations

import logging
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.write_back import original_of
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.scoring.detections import decode
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)


class OrdinaryModel:
    """An ordinary file in an interpreter. Inputs and outputs are dequantized values. Not thread-safe.

    Args:
        file: the original, or a result of `write_back`.
        card: the card of the trainable model. It must have an ``origin``.
        num_threads: the runtime's thread count.

    Raises:
        ConfigError: no runtime is installed.
        ValueError, RuntimeError: the runtime rejects the file. The methods raise these too.
    """

    def __init__(self, file: bytes, card: ModelCard, *, num_threads: int = 1) -> None:
        origin = card.origin
        assert origin is not None
        self.file = file
        self.card = card
        self._box_scales = origin.box_scales
        interpreter = make_interpreter(model_content=file, num_threads=num_threads)
        if not set(origin.outputs) <= {detail["index"] for detail in interpreter.get_output_details()}:
            # An output is an intermediate tensor, whose memory the runtime would reuse unless told to preserve it.
            interpreter = make_interpreter(model_content=file, delegate=False, experimental_preserve_all_tensors=True)
        details = {detail["index"]: detail for detail in interpreter.get_tensor_details()}
        inputs = {detail["index"] for detail in interpreter.get_input_details()}
        if inputs != set(origin.inputs) or not details.keys() >= set(origin.outputs):
            raise ValueError("the original file has other inputs or outputs than the card")
        try:
            interpreter.allocate_tensors()
        except RuntimeError as error:
            # XNNPACK claims a dense layer with a sparse int8 kernel, and then fails. The builtin operator runs it.
            if "XNNPack" not in str(error):
                raise
            warn_once(_log, f"XNNPACK rejects the original file of model {card.name}, so it runs without that delegate")
            interpreter = make_interpreter(model_content=file, num_threads=num_threads, delegate=False)
            interpreter.allocate_tensors()
        self._interpreter = interpreter
        self._inputs = {
            model_input.name: details[index] for model_input, index in zip(card.inputs, origin.inputs, strict=True)
        }
        self._outputs = [details[index] for index in origin.outputs]

    def infer(self, x: Array, *, chunk: int = 1) -> Array:
        """Return the outputs as `Model.infer` does. The file takes one example at a time, whatever ``chunk`` is."""
        outputs = self.run(**{name: part_of(x, name) for name in self._inputs})
        return join(outputs) if len(outputs) > 1 else outputs["scores"]

    def run(self, /, **inputs: Array) -> dict[str, NDArray[np.float32]]:
        """Take and return arrays of shape (n, ...) by name, as the trainable file's signature ``infer`` does."""
        interpreter = self._interpreter
        count = len(inputs[self.card.inputs[0].name])
        outputs = {output.name: np.empty((count, *output.shape), np.float32) for output in self.card.outputs}
        for example in range(count):
            # An LSTM would otherwise carry its state over from the previous example.
            interpreter.reset_all_variables()
            for name, detail in self._inputs.items():
                interpreter.set_tensor(
                    detail["index"], quantize(inputs[name][example], detail).reshape(detail["shape"])
                )
            interpreter.invoke()
            tensors = [dequantize(interpreter.get_tensor(detail["index"]), detail) for detail in self._outputs]
            if self.card.objects:
                tensors = [decode(tensors, self._box_scales, self.card.objects)]
            for values, tensor in zip(outputs.values(), tensors, strict=True):
                values[example] = tensor.reshape(values.shape[1:])
        return outputs if len(outputs) > 1 else {"scores": outputs[self.card.output.name]}


def load_error_of_original(trainable: bytes | memoryview, card: ModelCard) -> str:
    """Return why this process's runtime cannot load the file that a model was imported from; empty if it can.

    The runtime of 32-bit ARM lacks the operator versions of recent converters, but runs the trainable file.

    Raises:
        ConfigError: no runtime is installed, or the model has no original.
    """
    try:
        OrdinaryModel(original_of(trainable, card), card)
    except (ValueError, RuntimeError) as error:
        return repr(str(error).partition(". ")[0].strip()[:120])
    return ""


def quantize(values: Array, detail: dict[str, Any]) -> Array:
    """Quantize real values for the tensor with these interpreter details."""
    scale, zero = detail["quantization"]
    if not scale:
        return np.asarray(values, detail["dtype"])
    limits = np.iinfo(detail["dtype"])
    integers: Array = np.clip(np.rint(values / scale) + zero, limits.min, limits.max).astype(detail["dtype"])
    return integers


def dequantize(values: Array, detail: dict[str, Any]) -> NDArray[np.float32]:
    """Undo `quantize`."""
    scale, zero = detail["quantization"]
    real: NDArray[np.float32] = values.astype(np.float32)
    if scale:
        real -= np.float32(zero)
        real *= np.float32(scale)
    return real
