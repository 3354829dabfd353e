"""Hash everything that a converted file depends on, so that the cache never returns another model's file.

Trained weights are not part of it, because the converted file holds sentinels. Nor are the names of layers and
operations, which Keras and TensorFlow number throughout a process.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from fleetfed.models.builder.base import Base
from fleetfed.models.builder.layout import Piece
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.trace import RANDOM, Program


def fingerprint(programs: Programs, *, clip: bool, base: Base | None) -> bytes:
    """Return the cache's key for the arguments of `convert`."""
    objective = programs.objective
    graphs = [_of_program(each) for each in (programs.train, programs.judge, programs.infer)]
    changing = {piece.weight for piece in programs.pieces}
    frozen = []
    for index, variable in enumerate(programs.interface.model.weights):
        if index not in changing:
            frozen.append(_of_array(variable))
    pieces = [_of_piece(each) for each in programs.pieces]
    heads = []
    for head in objective.heads:
        heads.append((head.output, bool(head.function), head.weight, head.reduction, head.batchwise))
    settings = (programs.interface.inputs, objective.overridden, programs.batch, programs.live, clip)
    cut = None
    if base is not None:
        tensors = list(programs.infer.tensors)
        positions = [tensors.index(name) for name in base.names]
        cut = (positions, base.inputs)
    return _hash(graphs, frozen, pieces, heads, settings, cut)


def _of_program(program: Program) -> bytes:
    """Hash the operations in order. Each refers to its inputs by their positions."""
    places: dict[str, Any] = {name: f"input {at}" for at, name in enumerate(program.inputs)}
    for name, value in program.constants.items():
        if name in program.uses:
            # A variable that is not a weight of the model cannot be read here, so such a model is never found.
            places[name] = os.urandom(16) if value.dtype == tf.resource else _of_array(value)
    operations = []
    for number, operation in enumerate(program.operations):
        operations.append(_of_operation(program, operation, places))
        for at, output in enumerate(operation.outputs):
            places[output.name] = (number, at)
    outputs = [places.get(each.name) for each in program.outputs]
    return _hash(operations, outputs, sorted(program.trainable))


def _of_operation(program: Program, operation: Any, places: dict[str, Any]) -> bytes:
    if operation.type in RANDOM:
        # The builder draws its own numbers, so the seeds do not matter. The bounds of integers follow them.
        inputs = [_of_bound(each) for each in operation.inputs[4:]]
    else:
        inputs = [places.get(each.name, str(each.shape)) for each in operation.inputs]
    slot = program.slot(operation) if operation.inputs else None
    outputs = [(each.dtype.name, str(each.shape)) for each in operation.outputs]
    return _hash(operation.type, inputs, slot, outputs, _of_attributes(program, operation))


def _of_bound(tensor: Any) -> bytes:
    value = tf.get_static_value(tensor)
    # A model with a bound that cannot be read here is never found.
    return os.urandom(16) if value is None else _of_array(value)


def _of_attributes(program: Program, operation: Any) -> list[tuple[str, bytes]]:
    found = []
    for name, value in sorted(operation.node_def.attr.items()):
        if value.HasField("func"):
            found.append((name, _of_function(program, value.func.name)))
        elif value.list.func:
            found += [(name, _of_function(program, each.name)) for each in value.list.func]
        # The others are TensorFlow's own notes, which name functions and gradients by counters.
        elif not name.startswith("_"):
            found.append((name, _hash(value.SerializeToString(deterministic=True))))
    return found


def _of_function(program: Program, name: str) -> bytes:
    scan = program.scans.get(name)
    if scan is None:
        return _of_program(program.called(name))
    others = [getattr(scan, each.name) for each in dataclasses.fields(scan) if each.name != "program"]
    return _hash(_of_program(scan.program), others)


def _of_piece(piece: Piece) -> bytes:
    constraint = None if piece.constraint is None else _of_constraint(piece.constraint, piece.shape)
    return _hash(piece.weight, piece.rows, piece.shape, piece.kind, constraint)


def _of_constraint(constraint: Callable[[Any], Any], shape: tuple[int, ...]) -> bytes:
    return _of_program(Program(lambda weight: [constraint(weight)], [], [tf.TensorSpec(shape)]))


def _of_array(values: Any) -> bytes:
    array = np.asarray(values)
    return _hash(array.dtype.str, array.shape, hashlib.sha256(array.tobytes()).digest())


def _hash(*values: object) -> bytes:
    return hashlib.sha256(repr(values).encode()).digest()
