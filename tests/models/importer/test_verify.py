import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, imported, perceptron
from fleetfed_testing.small_graphs import Writer, numbers

from fleetfed.models.autodiff.functions import tanh
from fleetfed.models.autodiff.tensor import record, unary
from fleetfed.models.export.graph import Operator
from fleetfed.models.importer.rules import OPERATOR_RULES
from fleetfed.shared.errors import ConfigError


def test_wrong_forward_rule_is_caught_and_its_operator_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OPERATOR_RULES, "TANH", lambda call, x: tanh(x) * 1.01)
    with pytest.raises(ConfigError, match=r"operator 1 \(TANH.* differs from the original"):
        imported(perceptron(5, 3, ending=Operator.TANH))


@pytest.mark.long_cases
@pytest.mark.parametrize("options", [{}, {"classes": 3}])
def test_wrong_rule_is_caught_in_a_quantized_file(monkeypatch: pytest.MonkeyPatch, options: dict[str, int]) -> None:
    convolve = OPERATOR_RULES["CONV_2D"]
    monkeypatch.setitem(OPERATOR_RULES, "CONV_2D", lambda call, x, kernel, bias: convolve(call, x, kernel))
    with pytest.raises(ConfigError, match=r"operator 0 \(CONV_2D.* differs from the original"):
        imported(DIGITS_INT8.read_bytes(), **options)


def test_wrong_gradient_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OPERATOR_RULES, "TANH", lambda call, x: record(unary("TANH", x), (x, lambda flow: flow * 1.5)))
    with pytest.raises(ConfigError, match=r"difference quotient of its loss is 0\.\d+ times the gradient"):
        imported(perceptron(5, 3, ending=Operator.TANH))


def test_int8_weights_with_float_activations_pass_although_the_runtime_rounds_small_inputs_away() -> None:
    write, x = Writer(1, 40), numbers(4, 40)
    stored = (numbers(3, 40) * 30).astype(np.int8)
    x[:, 0], stored[:, 0] = 300, 0
    kernel = write.quantize(write.graph.add_constant(np.zeros((3, 40), np.float32)), 0.01, 0)
    write.graph.model.buffers[write.graph.body.tensors[kernel].buffer].data = stored.ravel().view(np.uint8)
    write("FULLY_CONNECTED", 0, kernel, numbers(3), shape=(1, 3), options="FullyConnected")
    assert any("which its quantization explains" in note for note in imported(write.graph, examples=x).notes)
