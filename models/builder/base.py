"""Find a model's frozen base: the operations whose results depend on nothing but one example and constants.

The search is on traced operations, so it does not matter how layers are nested. The tensors that the rest of the model
takes from the base are its *features*. `signatures` gives the base a signature, whose results devices cache.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import tensorflow as tf

from fleetfed.models.assembly.features import reason_not_to_cache
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.replay import Replay
from fleetfed.models.builder.trace import RANDOM_OPERATIONS, READ_VARIABLE_OPERATION, Program
from fleetfed.shared.model.card import Task

Tensor = Any
Operation = Any

_FEATURE_RELATIVE_TOLERANCE: Final = 1e-4
_NOT_CACHED_MESSAGE: Final = "runs in every epoch, because"


@dataclass(frozen=True, slots=True)
class Base:
    """A frozen base whose features are worth caching.

    Attributes:
        tensors: the features, as tensors of `Programs.infer`. They have the same names in the other programs.
        inputs: the names of the model's inputs that the head or the loss takes in addition to the features.
    """

    tensors: tuple[Tensor, ...]
    inputs: tuple[str, ...]

    @property
    def names(self) -> list[str]:
        """The names of the tensors."""
        return [tensor.name for tensor in self.tensors]

    @property
    def size(self) -> int:
        """The number of values of one example."""
        return _size(self.tensors)

    def join(self, values: Iterable[Tensor]) -> Tensor:
        """Return the values of the tensors as one matrix, shape (n, size)."""
        flat = [tf.reshape(value, [-1, _size([tensor])]) for value, tensor in zip(values, self.tensors, strict=True)]
        return tf.concat(flat, 1)

    def split(self, features: Tensor) -> list[Tensor]:
        """Undo `join`."""
        parts = tf.split(features, [_size([tensor]) for tensor in self.tensors], 1) if self.tensors[1:] else [features]
        return [tf.reshape(part, [-1, *tensor.shape[1:]]) for part, tensor in zip(parts, self.tensors, strict=True)]


def find_base(programs: Programs) -> tuple[Base | None, str]:
    """Return the base if it is worth caching, and a note on how often it runs and why (empty without a base)."""
    train = programs.train
    changing = {piece.weight for piece in programs.pieces}
    learned = _dependent_tensors(
        train,
        lambda op: op.type == READ_VARIABLE_OPERATION and train.slot(op) in changing,
        train.inputs[len(programs.interface.inputs) :],
    )
    frozen = [op for op in train.operations if _count_multiplications(train, op) and op.outputs[0].name not in learned]
    if not frozen:
        return None, ""
    random = _dependent_tensors(train, lambda op: _is_random(train, op))
    randomness = _describe_randomness(train, [op.outputs[0].name for op in frozen if op.outputs[0].name in random])
    base = _choose_base(programs, _dependent_tensors(train, set(frozen).__contains__) - learned - random)
    work = _total_multiplications(train.before(base.names))
    reason = reason_not_to_cache(base.size, work / programs.batch, _total_multiplications(train) / programs.batch)
    if not reason and not _depends_only_on_the_example(programs, base):
        reason = "its outputs depend on the other examples of a batch, or differ between training and inference"
    if not reason:
        remainder_note = f". The rest of the frozen layers {_NOT_CACHED_MESSAGE} {randomness}" if randomness else ""
        return base, f"runs once per example, and devices cache {4 * base.size:,} bytes per example{remainder_note}"
    return None, f"{_NOT_CACHED_MESSAGE} {randomness or reason}"


def _dependent_tensors(
    program: Program, is_source: Callable[[Operation], bool], inputs: Iterable[str] = ()
) -> set[str]:
    """Return the names of the tensors that depend on these operations or inputs."""
    dependents = set(inputs)
    for operation in program.operations:
        if any(tensor.name in dependents for tensor in operation.inputs) or is_source(operation):
            dependents.update(tensor.name for tensor in operation.outputs)
    return dependents


def _called_programs(program: Program, operation: Operation) -> list[tuple[Program, int]]:
    """Return the programs that an operation calls, each with the number of calls as far as it is known."""
    names = [operation.get_attr(attribute.name).name for attribute in operation.op_def.attr if attribute.type == "func"]
    return [
        (scan.program, scan.chunks) if (scan := program.scans.get(name)) else (program.called(name), 1)
        for name in names
    ]


def _is_random(program: Program, operation: Operation) -> bool:
    inner = (_is_random(callee, op) for callee, _ in _called_programs(program, operation) for op in callee.operations)
    return operation.type in RANDOM_OPERATIONS or any(inner)


def _describe_randomness(train: Program, affected: list[str]) -> str:
    """Name the first random layer before these tensors; return an empty string if there is none."""
    for operation in train.before(affected).operations:
        if _is_random(train, operation):
            layer = operation.name.partition("/stateless_")[0]
            return f"{layer} is random in training. Remove it, or call it or its model with training=False"
    return ""


def _count_multiplications(program: Program, operation: Operation) -> int:
    """Estimate the multiplications of a convolution or a matrix product for a batch; 0 for a cheap operation."""
    if not operation.outputs or operation.outputs[0].name not in program.data:
        return 0
    *inputs, output = (tensor.shape.num_elements() or 0 for tensor in (*operation.inputs, operation.outputs[0]))
    match operation.type:
        case "Conv2D" | "Conv3D" | "DepthwiseConv2dNative" | "Conv2DBackpropInput":
            return int(output * inputs[1] // operation.outputs[0].shape[-1])
        case "MatMul" | "BatchMatMulV2" | "Einsum":
            # The matrices have m*k, k*n and m*n elements, so the square root of their product is m*k*n.
            return math.isqrt(math.prod(inputs) * output)
    return sum(calls * _total_multiplications(callee) for callee, calls in _called_programs(program, operation))


def _total_multiplications(program: Program) -> int:
    return sum(_count_multiplications(program, operation) for operation in program.operations)


def _size(tensors: Iterable[Tensor]) -> int:
    return sum(math.prod(tensor.shape[1:]) for tensor in tensors)


def _choose_base(programs: Programs, fixed: Collection[str]) -> Base:
    """Return the base that ends as late as possible within the ``fixed`` tensors of the training program."""
    train = programs.train.tensors
    usable = _possible_features(programs, fixed)

    def size(names: Iterable[str]) -> int:
        return _size(usable[name] for name in names)

    best: set[str] = set()
    for program in (programs.train, programs.evaluation, programs.infer):
        consumed = program.after(list(usable)).consumed_tensors
        best.update(name for name in consumed if name in usable)
    # A cheap last operation belongs to the head if its inputs are smaller, as with upsampling or a skip connection.
    ends = [name for name in reversed(usable) if name in best]
    for last in ends:
        trial = set(best)
        name = last
        while name in trial and not _count_multiplications(programs.train, train[name].op):
            sources = [tensor.name for tensor in train[name].op.inputs if tensor.name in fixed]
            if not usable.keys() >= set(sources):
                break
            trial = trial - {name} | set(sources)
            name = max(sources, key=lambda source: size([source]))
            best = min(best, trial, key=size)

    features = tuple(tensor for name, tensor in usable.items() if name in best)
    return Base(features, _inputs_of_head(programs, best))


def _possible_features(programs: Programs, fixed: Collection[str]) -> dict[str, Tensor]:
    """Return the fixed float tensors that all programs have, with a row for each example.

    The head recomputes everything else, such as a mask or a shape.
    """
    train = programs.train.tensors
    evaluation = programs.evaluation.tensors
    usable = {}
    for name, tensor in programs.infer.tensors.items():
        if name not in fixed or name not in evaluation:
            continue
        if tensor.dtype != tf.float32 or not tensor.shape.rank:
            continue
        if tensor.shape[0] is None and list(train[name].shape) == [programs.batch, *tensor.shape[1:]]:
            usable[name] = tensor
    return usable


def _inputs_of_head(programs: Programs, features: Collection[str]) -> tuple[str, ...]:
    """Return the names of the model's inputs that the head or a loss needs in addition to the features."""
    inputs = programs.interface.inputs
    needed = set()
    for output in programs.objective.outputs:
        if output.padding:
            needed.add(output.padding.input)
        if output.autoencodes or output.task is Task.RECONSTRUCTION:
            needed.add(0)
    for program in (programs.train, programs.evaluation, programs.infer):
        consumed = program.after(list(features)).consumed_tensors
        needed.update(index for index in range(len(inputs)) if program.inputs[index] in consumed)
    return tuple(inputs[index].name for index in sorted(needed))


def _depends_only_on_the_example(programs: Programs, base: Base) -> bool:
    """Return whether inference on one example gives the features that training gives it within a batch."""
    rng = np.random.default_rng(0)
    weights = [tf.constant(np.asarray(variable)) for variable in programs.train.variables]

    def run(program: Program, feeds: list[Any]) -> list[Any]:
        replay = Replay(program.before(base.names), weights.__getitem__)
        missing_feeds = [None] * len(program.inputs)
        function = tf.function(
            lambda *arguments: replay.forward(*arguments, *missing_feeds[len(arguments) :]), autograph=False
        )
        return [output.numpy()[-1].astype(np.float64) for output in function(*feeds)]

    feeds = []
    for model_input, is_integer in zip(programs.interface.inputs, programs.takes_integers(), strict=True):
        values = rng.uniform(0, 2, (programs.batch, *model_input.shape))
        # Make the other examples large, because a model for pixels up to 255 would hardly react to small values.
        values[:-1] *= 1 if is_integer else 100
        feeds.append(values.astype(model_input.dtype))
    try:
        pairs = zip(run(programs.infer, [feed[-1:] for feed in feeds]), run(programs.train, feeds), strict=True)
    # A model may reject these inputs, for example as indices. It can still be built without a base.
    except tf.errors.OpError:
        return False
    return all(
        np.linalg.norm(alone - in_batch) <= _FEATURE_RELATIVE_TOLERANCE * np.linalg.norm(in_batch)
        for alone, in_batch in pairs
    )
