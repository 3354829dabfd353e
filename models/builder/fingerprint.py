"""Hash everything that a converted file depends on, so that the cache never returns another model's file.

The hash omits trained weights, because the converted file holds placeholder values (sentinels) instead. It also omits
the names of layers and operations: they contain process-wide counters, so they differ between builds.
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
from fleetfed.models.builder.trace import RANDOM_OPERATIONS, Program


def fingerprint(programs: Programs, *, clip: bool, base: Base | None) -> bytes:
    """Return the cache's key for the arguments of `convert`."""
    objective = programs.objective
    graphs = [_hash_program(program) for program in (programs.train, programs.evaluation, programs.infer)]
    changing = {piece.weight for piece in programs.pieces}
    frozen = []
    for index, variable in enumerate(programs.interface.model.weights):
        if index not in changing:
            frozen.append(_hash_array(variable))
    pieces = [_hash_piece(piece) for piece in programs.pieces]
    heads = []
    for head in objective.heads:
        heads.append((head.output, bool(head.function), head.weight, head.reduction, head.batchwise))
    settings = (programs.interface.inputs, objective.overridden, programs.batch, programs.live, clip)
    base_boundary = None
    if base is not None:
        tensors = list(programs.infer.tensors)
        positions = [tensors.index(name) for name in base.names]
        base_boundary = (positions, base.inputs)
    return _hash(graphs, frozen, pieces, heads, settings, base_boundary)


def _hash_program(program: Program) -> bytes:
    """Hash the operations in order. Each refers to its inputs by their positions."""
    references: dict[str, Any] = {name: f"input {position}" for position, name in enumerate(program.inputs)}
    for name, value in program.constants.items():
        if name in program.uses:
            # A variable that is not a weight of the model cannot be read here, so such a model always misses the cache.
            references[name] = os.urandom(16) if value.dtype == tf.resource else _hash_array(value)
    operations = []
    for index, operation in enumerate(program.operations):
        operations.append(_hash_operation(program, operation, references))
        for position, output in enumerate(operation.outputs):
            references[output.name] = (index, position)
    outputs = [references.get(tensor.name) for tensor in program.outputs]
    return _hash(operations, outputs, sorted(program.trainable))


def _hash_operation(program: Program, operation: Any, references: dict[str, Any]) -> bytes:
    if operation.type in RANDOM_OPERATIONS:
        # The builder draws its own random numbers, so the seeds do not matter. Inputs from index 4 on are the minimum
        # and maximum of a random integer operation, so they are hashed.
        inputs = [_hash_bound(tensor) for tensor in operation.inputs[4:]]
    else:
        inputs = [references.get(tensor.name, str(tensor.shape)) for tensor in operation.inputs]
    slot = program.slot(operation) if operation.inputs else None
    outputs = [(tensor.dtype.name, str(tensor.shape)) for tensor in operation.outputs]
    return _hash(operation.type, inputs, slot, outputs, _hash_attributes(program, operation))


def _hash_bound(tensor: Any) -> bytes:
    value = tf.get_static_value(tensor)
    # A model with a bound that cannot be read here always misses the cache.
    return os.urandom(16) if value is None else _hash_array(value)


def _hash_attributes(program: Program, operation: Any) -> list[tuple[str, bytes]]:
    hashes = []
    for name, value in sorted(operation.node_def.attr.items()):
        if value.HasField("func"):
            hashes.append((name, _hash_function(program, value.func.name)))
        elif value.list.func:
            hashes += [(name, _hash_function(program, function.name)) for function in value.list.func]
        # Skip TensorFlow's internal attributes. They contain generated names that differ between builds.
        elif not name.startswith("_"):
            hashes.append((name, _hash(value.SerializeToString(deterministic=True))))
    return hashes


def _hash_function(program: Program, name: str) -> bytes:
    scan = program.scans.get(name)
    if scan is None:
        return _hash_program(program.called(name))
    others = [getattr(scan, field.name) for field in dataclasses.fields(scan) if field.name != "program"]
    return _hash(_hash_program(scan.program), others)


def _hash_piece(piece: Piece) -> bytes:
    constraint = None if piece.constraint is None else _hash_constraint(piece.constraint, piece.shape)
    return _hash(piece.weight, piece.rows, piece.shape, piece.kind, constraint)


def _hash_constraint(constraint: Callable[[Any], Any], shape: tuple[int, ...]) -> bytes:
    return _hash_program(Program(lambda weight: [constraint(weight)], [], [tf.TensorSpec(shape)]))


def _hash_array(values: Any) -> bytes:
    array = np.asarray(values)
    return _hash(array.dtype.str, array.shape, hashlib.sha256(array.tobytes()).digest())


def _hash(*values: object) -> bytes:
    return hashlib.sha256(repr(values).encode()).digest()
