"""Decide which weights are stored as variables in the file, how they are split and how they are named.

Weights that are never trained, such as a frozen base, become constants and are not sent. Large dense kernels are split
into blocks of whole rows, so that a device holds the optimizer's temporaries for one block at a time. The flat vector
of all weights still follows Keras's order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import keras

from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.models.builder.trace import READ_VARIABLE_OPERATION, Program
from fleetfed.shared.model.card import TensorKind

TARGET_WEIGHTS_PER_KERNEL_PART = 65_536
"""A dense kernel is split into parts of about this size, so that a part and its temporaries fit in a CPU cache."""
MAX_PARTS_PER_KERNEL = 16


@dataclass(frozen=True, slots=True)
class Piece:
    """One tensor of the weight table: a weight, or some rows of one.

    Attributes:
        weight: the weight's index in ``model.weights``.
        rows: the half-open range of rows; None for a whole weight.
        name: the name in the weight table.
        shape: the shape in the weight table; (1,) for a scalar.
        kind: whether the tensor is trained or is a moving statistic.
        constraint: the Keras constraint that is applied after every step, or None.
    """

    weight: int
    rows: tuple[int, int] | None
    name: str
    shape: tuple[int, ...]
    kind: TensorKind
    constraint: Callable[[Any], Any] | None = None


def lay_out(model: keras.Model, program: Program) -> tuple[Piece, ...]:
    """Find the tensors of the weight table, in the order of ``model.weights``.

    Args:
        model: the model to build.
        program: the model's training step.

    Raises:
        CannotBuildError: training changes a variable in a way that no fleet can average.
    """
    assigned = {program.slot(operation) for operation in program.operations if operation.type.startswith("Assign")}
    names = _names(model)
    pieces: list[Piece] = []
    for index, variable in enumerate(model.weights):
        shape = tuple(map(int, variable.shape)) or (1,)
        if index in program.trainable and variable.constraint is not None:
            # A constraint needs the whole weight, so the weight is not split.
            pieces.append(Piece(index, None, names[index], shape, TensorKind.TRAINED, variable.constraint))
        elif index in program.trainable:
            pieces.extend(_split_kernel(index, names[index], shape, _may_be_split(program, index)))
        elif index in assigned:
            pieces.append(Piece(index, None, names[index], shape, _statistic_kind(model, variable)))
    return tuple(pieces)


def _statistic_kind(model: keras.Model, variable: keras.Variable) -> TensorKind:
    kinds = {"moving_mean": TensorKind.MEAN, "moving_variance": TensorKind.VARIANCE}
    if variable.name not in kinds:
        description = f"the layer updates {variable.path} itself during training"
        raise CannotBuildError(
            model.name, [Problem(description, "devices can share only weights and batch statistics")]
        )
    return kinds[variable.name]


def _names(model: keras.Model) -> list[str]:
    """Return paths without the model's own name, with a numeric suffix for duplicates."""
    paths = [variable.path.removeprefix(f"{model.name}/")[:150] for variable in model.weights]
    occurrences = Counter[str]()
    names = []
    for path in paths:
        occurrences[path] += 1
        names.append(path if occurrences[path] == 1 else f"{path}~{occurrences[path]}")
    return names


def _may_be_split(program: Program, index: int) -> bool:
    """Return whether a weight is read once, as the kernel of a plain product."""
    reads = [
        op.outputs[0] for op in program.operations if op.type == READ_VARIABLE_OPERATION and program.slot(op) == index
    ]
    users = [user for tensor in reads for user in program.uses.get(tensor.name, [])]
    if len(reads) != 1 or len(users) != 1 or users[0].type != "MatMul":
        return False
    return (
        users[0].inputs[1] is reads[0] and not users[0].get_attr("transpose_b") and not users[0].get_attr("transpose_a")
    )


def _split_kernel(index: int, name: str, shape: tuple[int, ...], split: bool) -> Iterator[Piece]:
    size = shape[0] * shape[1] if split else 0
    count = min(-(-size // TARGET_WEIGHTS_PER_KERNEL_PART), MAX_PARTS_PER_KERNEL, shape[0])
    if count <= 1:
        yield Piece(index, None, name, shape, TensorKind.TRAINED)
        return
    step = -(-shape[0] // count)
    for first in range(0, shape[0], step):
        last = min(first + step, shape[0])
        yield Piece(index, (first, last), f"{name}[{first}:{last}]", (last - first, *shape[1:]), TensorKind.TRAINED)


def piece_values(values: Sequence, piece: Piece):  # type: ignore[no-untyped-def,type-arg]
    """Return the values of one piece, given the values of all ``model.weights``."""
    weight = values[piece.weight]
    return (weight if piece.rows is None else weight[slice(*piece.rows)]).reshape(piece.shape)
