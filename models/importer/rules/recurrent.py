"""The rule for TFLite's fused LSTM operator, which it unrolls. Each example starts from a zero state."""

from __future__ import annotations

from ai_edge_litert.schema_py_generated import ActivationFunctionType

from fleetfed.models.autodiff.functions import clip, sigmoid, tanh
from fleetfed.models.autodiff.shapes import concatenate, slice_axis, transpose
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.network import LSTM
from fleetfed.models.importer.rules.layers import dense
from fleetfed.models.importer.rules.table import Call, rule


@rule(LSTM)
def lstm(call: Call, x: Tensor, *weights: Tensor) -> Tensor:
    extras = *weights[8:11], *weights[15:17], *weights[19:]
    if weights[0] is None or any(extras) or call["fusedActivationFunction"] != ActivationFunctionType.TANH:
        raise ValueError("it has peepholes, a projection, layer normalization, coupled gates or no tanh")
    if call["timeMajor"]:
        x = transpose(x, 0, 2, 1, 3)
    examples, batch, steps, _ = x.shape
    units = weights[0].shape[1]
    kernel = concatenate(weights[0:4], 1).reshape(4 * units, -1)
    recurrent = concatenate(weights[4:8], 1).reshape(4 * units, -1)
    projected = dense(x, kernel, concatenate(weights[11:15], 1)).reshape(examples * batch, -1)
    outputs: list[Tensor] = []
    cell = Tensor.of(x.graph, 0.0)
    for step in range(steps):
        gates = slice_axis(projected, 1, 4 * units * step, 4 * units * (step + 1))
        if outputs:
            gates = gates + dense(outputs[-1], recurrent, None)
        input_gate, forget_gate, candidate, output_gate = (
            slice_axis(gates, 1, gate * units, (gate + 1) * units) for gate in range(4)
        )
        cell = sigmoid(forget_gate) * cell + sigmoid(input_gate) * tanh(candidate)
        if call["cellClip"]:
            cell = clip(cell, -call["cellClip"], call["cellClip"])
        outputs.append(sigmoid(output_gate) * tanh(cell))
    y = concatenate(outputs, 1).reshape(examples, batch, steps, units)
    return transpose(y, 0, 2, 1, 3) if call["timeMajor"] else y
