"""Compare the builder's gradient rules with TensorFlow's own gradients, without any conversion."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pytest

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
# On newer processors oneDNN fuses a convolution with its bias although others wait for the one and not for the other:
# then TensorFlow refuses to run the replayed function, which files are made of and no program runs.
os.environ.setdefault("TF_ENABLE_ONEDNN_OPTS", "0")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    tf = pytest.importorskip("tensorflow")
    from fleetfed.models.builder.replay import Replay
    from fleetfed.models.builder.rules import BACKWARD_RULES, FORWARD_RULES
    from fleetfed.models.builder.trace import Program

MARKS = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]  # The warnings are TensorFlow's own.


class Case:
    """A function that consists of an operation, and its inputs.

    Args:
        operation: TensorFlow's name of it, which the traced function must contain.
        function: takes a tensor per input, returns one or a list.
        inputs: a shape stands for random numbers, an array for itself. Whole numbers have no gradient.
        above: a number that is added to the absolute values of random numbers, for logarithms and the like.
    """

    def __init__(self, operation: str, function: Callable[..., Any], *inputs: Any, above: float | None = None) -> None:
        self.operation = operation
        self.function = function
        rng = np.random.default_rng(7)
        self.inputs = []
        for given in inputs:
            value = rng.normal(size=given) if isinstance(given, tuple) else np.asarray(given)
            if isinstance(given, tuple) and above is not None:
                value = np.abs(value) + above
            self.inputs.append(value.astype(np.float32) if value.dtype == np.float64 else value)


def cases(*cases: Case) -> Any:
    """Parametrize a test."""
    return pytest.mark.parametrize("case", cases, ids=lambda case: case.operation)


def without_case(module: Any, cases: Iterable[Case]) -> set[str]:
    """Operations that have a rule in this module, and no case."""
    rules = [*BACKWARD_RULES.items(), *FORWARD_RULES.items()]
    return {operation for operation, rule in rules if rule.__module__ == module.__name__} - {
        case.operation for case in cases
    }


def _outputs(case: Case, *inputs: Any) -> list[Any]:
    outputs = case.function(*inputs)
    return list(outputs) if isinstance(outputs, (list, tuple)) else [outputs]


def _seeds(outputs: list[Any]) -> list[Any]:
    """Gradients of the outputs, by which all others are multiplied."""
    rng = np.random.default_rng(8)
    return [tf.constant(rng.normal(size=output.shape).astype(np.float32)) for output in outputs]


def replayed(case: Case) -> tuple[Any, dict[str, Any]]:
    """A concrete function that replays a case: inputs ``x0``, ..., values ``y0``, ..., gradients ``g0``, ...

    Returns:
        The function, and the case's inputs by name.
    """
    inputs = {f"x{number}": value for number, value in enumerate(case.inputs)}
    specs = {name: tf.TensorSpec(value.shape, value.dtype, name=name) for name, value in inputs.items()}
    program = Program(lambda *inputs: _outputs(case, *inputs), [], list(specs.values()))
    assert case.operation in {operation.type for operation in program.operations}
    program.activate([spec.dtype.is_floating for spec in specs.values()])

    def replay(**feeds: Any) -> dict[str, Any]:
        replay = Replay(program, lambda slot: None)
        values = replay.forward(*feeds.values())
        gradients = replay.backward(_seeds(values), lambda *_: None)
        named = {f"y{number}": value for number, value in enumerate(values)}
        named |= {f"g{number}": gradient for number, gradient in enumerate(gradients) if gradient is not None}
        return {name: tf.identity(value) for name, value in named.items()}

    return tf.function(replay, autograph=False).get_concrete_function(**specs), inputs


def check(case: Case, tolerance: float = 2e-6) -> None:
    """Replay a case forwards and backwards, and compare it with TensorFlow."""
    function, named = replayed(case)
    inputs = {name: tf.constant(value) for name, value in named.items()}
    found = function(**inputs)
    with tf.GradientTape() as tape:
        tape.watch(list(inputs.values()))
        expected = _outputs(case, *inputs.values())
        total = tf.add_n([tf.reduce_sum(o * seed) for o, seed in zip(expected, _seeds(expected), strict=True)])
    gradients = tape.gradient(total, list(inputs.values()), unconnected_gradients="zero")
    for number, output in enumerate(expected):
        assert found[f"y{number}"].shape == output.shape
        assert _error(found[f"y{number}"], output) < tolerance
    for number, (value, gradient) in enumerate(zip(inputs.values(), gradients, strict=True)):
        if value.dtype.is_floating:
            wanted = tf.convert_to_tensor(gradient)
            assert _error(found.get(f"g{number}", tf.zeros_like(wanted)), wanted) < tolerance


def _error(found: Any, expected: Any) -> float:
    return float(np.linalg.norm(found - expected) / max(float(np.linalg.norm(expected)), 1e-30))
