"""Verify an imported file: its scores against the original's, and its gradient against a finite difference."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from fleetfed.models.assembly.samples import distance, random_targets
from fleetfed.models.autodiff.graph import File, Graph
from fleetfed.models.autodiff.tensor import FINITE_INFINITY, Tensor
from fleetfed.models.importer.interface import OutputSpec
from fleetfed.models.importer.network import Network, Node
from fleetfed.models.importer.original import Original
from fleetfed.models.importer.replay import Replay
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.optimizers import Sgd
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.runtime.interpreter import Model

_FLOAT_RELATIVE_TOLERANCE: Final = 2e-3
"""Rounding in float32 explains an error up to this size. A correct file usually stays below 1e-5."""
_UNROLLED_RELATIVE_TOLERANCE: Final = 1e-4
_QUANTIZED_RELATIVE_TOLERANCE: Final = 0.05
_MAX_RMS_ERROR_QUANTIZATION_STEPS: Final = 1.5
_GRADIENT_CHECK_RELATIVE_TOLERANCE: Final = 0.1
_LOSS_CHANGE_FRACTIONS: Final = (1e-3, 1e-4, 1e-2, 1e-5, 1e-1)
"""Finite-difference steps to try, as fractions of the loss. Large ones cross ReLU kinks; small ones round away."""
_REPORT_BUG_MESSAGE: Final = "The file was not written. Please report this as a bug"


def verify_scores(
    model: Model, original: Network, output_specs: Sequence[OutputSpec], x: Array, runs: Sequence[Mapping[int, Array]]
) -> str:
    """Compare a model with its original. Return the result as a clause for the import's notes.

    Args:
        model: the imported model.
        original: the original network, with resolved shapes.
        output_specs: the outputs that both models share. If it is empty (a new head), only operators are compared.
        x: a batch of examples.
        runs: the values of the original's tensors, for each of the first examples in ``x``.

    Raises:
        ConfigError: the two models differ by more than rounding explains.
    """
    if not output_specs:
        _verify_operators(original, runs[0])
        return "each operator agrees with the original"
    error = _score_error(model, output_specs, x, runs)
    if error < _FLOAT_RELATIVE_TOLERANCE:
        return f"the scores differ from the original's by {error:.1e} (relative)"
    _verify_operators(original, runs[0])
    if not (math.isfinite(error) and any(tensor.grid for tensor in original.tensors)):
        raise ConfigError(f"its scores differ from the original's by {error:.1e} (relative). {_REPORT_BUG_MESSAGE}")
    return f"the scores differ from the original's by {error:.1%}, which its quantization explains"


def verify_unrolled(
    data: bytes, network: Network, examples: Sequence[Sequence[Array]], runs: Sequence[Mapping[int, Array]]
) -> None:
    """Compare a file that has loops with its unrolled copy, against which `verify_scores` then checks the model.

    Args:
        data: the file with the loops. `find_loops` must have accepted them, so that they end.
        network: the unrolled network.
        examples: each has one array per input.
        runs: the values of the unrolled network's tensors, for each example.

    Raises:
        ConfigError: an output differs.
    """
    original = Original(data, network, set(network.outputs.values()))
    for example, run in zip(examples, runs, strict=True):
        for tensor, expected in original.run(example).items():
            # Both files use the same kernels, so even quantized results agree.
            is_same = run[tensor].shape == expected.shape and np.allclose(
                run[tensor], expected, rtol=_UNROLLED_RELATIVE_TOLERANCE, atol=1e-6, equal_nan=True
            )
            if not is_same:
                raise ConfigError(
                    "its loops give other answers when they are unrolled for training. Convert recurrent layers with "
                    "unroll=True, or build from the Keras model"
                )


def _score_error(
    model: Model, output_specs: Sequence[OutputSpec], x: Array, runs: Sequence[Mapping[int, Array]]
) -> float:
    """Return the largest relative error of an output, on the examples for which ``runs`` has the original's tensors."""
    actual = model.infer(x[: len(runs)])
    errors = []
    for output_spec in output_specs:
        expected = np.stack([run[output_spec.tensor].reshape(output_spec.output.shape) for run in runs])
        if not np.isfinite(expected).all():
            raise ConfigError("its output has NaN or infinity for the test inputs. Pass real inputs with --examples")
        errors.append(distance(part_of(actual, output_spec.output.name), expected))
    return float(np.max(errors))


def _verify_operators(network: Network, run: Mapping[int, Array]) -> None:
    """Compare each operator with the original in isolation, by feeding it the original's input values.

    The rounding errors of a quantized file add up, so its scores can differ by 20 % from those of a correct float32
    copy. A single operator differs only by its own rounding, which allows a tight limit.

    Args:
        network: a network with resolved shapes.
        run: the values of the network's inputs and computed tensors, for one example.

    Raises:
        ConfigError: an operator differs by more than its rounding explains.
    """
    file = File()
    graph = Graph(file)
    replay = Replay(network, graph)
    nodes = [node for node in network.nodes if not network.is_constant(node.outputs[0])]
    feeds = {
        number: np.clip(values, -FINITE_INFINITY, FINITE_INFINITY, dtype=np.float32).reshape(1, -1)
        for number, values in run.items()
    }
    for number in {
        operand for node in nodes for operand in node.inputs if operand in run and not network.is_constant(operand)
    }:
        replay.feed({number: Tensor.of(graph, graph.input(f"in{number}", feeds[number].shape[1:], batched=True))})
    results = {}
    for node in nodes:
        for number, y in zip(node.outputs, replay.run(node), strict=True):
            results[str(number)] = (y.reshape(1, -1) * 1.0).value
    graph.add_signature("operators", list(graph.inputs), results)
    runner = make_interpreter(model_content=file.encode(), delegate=False).get_signature_runner()
    actual = runner(**{name: feeds[int(name.removeprefix("in"))] for name in graph.inputs})
    for node in nodes:
        is_quantized = any(network.tensors[operand].grid for operand in node.inputs)
        for number in node.outputs:
            grid = network.tensors[number].grid
            expected = feeds[number].astype(np.float64)
            expected_norm = float(np.linalg.norm(expected))
            limit = (
                expected_norm * (_QUANTIZED_RELATIVE_TOLERANCE if is_quantized else _FLOAT_RELATIVE_TOLERANCE) + 1e-5
            )
            if grid is not None:
                limit += _MAX_RMS_ERROR_QUANTIZATION_STEPS * float(grid.scale.max()) * math.sqrt(expected.size)
            elif is_quantized:
                limit += _input_rounding(network, node, run) * math.sqrt(expected.size)
            error = float(np.linalg.norm(actual[str(number)] - expected))
            if not error <= limit:
                raise ConfigError(
                    f"{network.describe(node)} differs from the original by {error:.2g}, but the limit is "
                    f"{limit:.2g}. {_REPORT_BUG_MESSAGE}, or train up to an earlier tensor with --output-tensor"
                )


def _input_rounding(network: Network, node: Node, run: Mapping[int, Array]) -> float:
    """Return the expected RMS rounding error of an operator with int8 weights and float activations.

    The runtime quantizes the input with a step of its largest magnitude / 127, so even small values can be off by half
    that step.
    """
    kernel = network.values(node.input(1))
    if kernel is None or node.inputs[0] not in run or network.tensors[node.inputs[0]].dtype.kind != "f":
        return 0.0
    step = float(np.abs(run[node.inputs[0]]).max()) / 127
    filters = math.prod(network.tensors[node.outputs[0]].shape[-1:])
    return step * float(np.linalg.norm(kernel)) / math.sqrt(filters)


def verify_gradient(model: Model, x: Array) -> float:
    """Compare one batch's gradient with a finite difference of the loss.

    Returns:
        The ratio of the finite difference to the value that the gradient predicts.

    Raises:
        ConfigError: the ratio is not close to 1 for any step size, or the gradient is zero or not finite.
    """
    card = model.card
    start = model.get_weights()
    y = random_targets(card, len(x), np.random.default_rng(0))
    if card.added_classes and card.task is Task.CLASSIFICATION:
        # If only the added classes learn, other labels leave them almost no gradient.
        y[::2] = card.classes - 1
    loss, gradient = model.gradients(x, y, np.ones(len(x), np.float32), optimizer=Sgd(live_statistics=False))
    gradient_norm = float(np.linalg.norm(gradient.astype(np.float64)))
    if not math.isfinite(loss + gradient_norm):
        raise ConfigError("its gradient has NaN or infinity for the test inputs. Pass real inputs with --examples")
    if not gradient_norm:
        raise ConfigError("its gradient is zero for the test inputs. Pass real inputs with --examples")
    # Each tensor moves equally far, so that one with a large gradient does not hide the others.
    direction = gradient.astype(np.float64)
    for part in card.table.splits():
        direction[part] /= max(float(np.linalg.norm(direction[part])), 0.01 * gradient_norm)
    ratios = []
    for change in _LOSS_CHANGE_FRACTIONS:
        step = direction * change * loss / (direction @ gradient)
        probes = [(start + step).astype(np.float32), (start - step).astype(np.float32)]
        losses = []
        for weights in probes:
            model.set_weights(weights)
            losses.append(model.evaluate(x, y).loss_sum / len(x))
        expected = float((probes[0].astype(np.float64) - probes[1]) @ gradient)
        ratios.append((losses[0] - losses[1]) / max(expected, 1e-300))
        if abs(ratios[-1] - 1) < _GRADIENT_CHECK_RELATIVE_TOLERANCE:
            return ratios[-1]
    closest = min(ratios, key=lambda ratio: abs(ratio - 1))
    raise ConfigError(
        f"the difference quotient of its loss is {closest:.2f} times the gradient, expected 1. {_REPORT_BUG_MESSAGE}"
    )
