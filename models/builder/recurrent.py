"""Trace recurrent layers with any cell as chunks of unrolled steps; `rules.scans` runs them.

While a model is traced, Keras's `rnn` is patched to leave a single placeholder call in the graph. A `Scan` describes
what that call computes. Chunks of eight steps are as fast as full unrolling, at a seventh of the file size.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.tensorflow import rnn as keras_rnn

Tensor = Any
Chunk = Any
"""The result of the caller's `Trace` for a chunk of steps: a `trace.Program`."""
Trace = Callable[[Callable[..., Sequence[Tensor]], Sequence[Any]], Chunk]

_ORIGINAL_TF_FUNCTION = tf.function  # `trace` replaces `tf.function` while a model is traced.


@contextlib.contextmanager
def chunked_rnn(trace: Trace) -> Iterator[dict[str, Scan]]:
    """Replace Keras's `rnn` while a model is traced.

    Args:
        trace: makes the program of a chunk from its function and the specs of its inputs.

    Yields:
        The recurrent layers found, by the name of the placeholder function that represents each.
    """
    scans: dict[str, Scan] = {}

    def rnn(
        step_function: Callable[..., tuple[Tensor, Any]],
        inputs: Any,
        initial_states: Any,
        go_backwards: bool = False,
        mask: Tensor | None = None,
        constants: Sequence[Tensor] | None = None,
        unroll: bool = False,
        input_length: Any = None,
        time_major: bool = False,
        zero_output_for_mask: bool = False,
        return_all_outputs: bool = True,
    ) -> tuple[Tensor, Tensor, Any]:
        def time_first(x: Tensor) -> Tensor:
            x = x if time_major else tf.transpose(x, [1, 0, *range(2, len(x.shape))])
            return tf.reverse(x, [0]) if go_backwards else x

        sequences = [time_first(x) for x in keras.tree.flatten(inputs)]
        states = keras.tree.flatten(initial_states)

        def plain_step(parts: Sequence[Tensor], states: Sequence[Tensor]) -> tuple[Tensor, list[Tensor]]:
            nested = keras.tree.pack_sequence_as(initial_states, list(states))
            output, new_states = step_function(
                keras.tree.pack_sequence_as(inputs, list(parts)), (*nested, *(constants or ()))
            )
            return output, keras.tree.flatten(new_states)

        step: Step = plain_step
        if mask is not None:
            mask = time_first(tf.cast(mask if len(mask.shape) == 3 else tf.expand_dims(mask, -1), tf.float32))
            output, _ = step([x[0] for x in sequences], states)
            sequences = [*sequences, mask]
            states = [*states, _zeros(output.shape, tf.shape(mask)[1])]
            step = _masked(step)
        outputs, states = _scan(trace, scans, step, sequences, states, return_all_outputs)
        last = outputs[-1]
        if mask is not None:
            states = states[:-1]
            if zero_output_for_mask:
                last = last * _expand_mask(mask[-1], last)
                outputs = outputs * _expand_mask(mask if return_all_outputs else mask[-1:], outputs)
        outputs = outputs if time_major else tf.transpose(outputs, [1, 0, *range(2, len(outputs.shape))])
        return last, outputs, keras.tree.pack_sequence_as(initial_states, states)

    original = keras_rnn.rnn
    keras_rnn.rnn = rnn
    try:
        yield scans
    finally:
        keras_rnn.rnn = original


Step = Callable[[Sequence[Tensor], Sequence[Tensor]], tuple[Tensor, list[Tensor]]]


def _masked(step: Step) -> Step:
    """Make a masked step repeat the last output and keep the states."""

    def masked(parts: Sequence[Tensor], states: Sequence[Tensor]) -> tuple[Tensor, list[Tensor]]:
        *parts, mask = parts
        output, new_states = step(parts, states[:-1])
        blended = [
            _expand_mask(mask, after) * after + (1.0 - _expand_mask(mask, after)) * before
            for after, before in zip([*new_states, output], states, strict=True)
        ]
        return blended[-1], blended

    return masked


def _expand_mask(mask: Tensor, x: Tensor) -> Tensor:
    """Return the mask with trailing axes of length 1, so that it has the rank of ``x``."""
    missing = len(x.shape) - len(mask.shape)
    return tf.reshape(mask, [*tf.unstack(tf.shape(mask)), *[1] * missing]) if missing else mask


def _zeros(shape: Sequence[int | None], batch: Tensor) -> Tensor:
    """Return zeros of a shape whose batch size may be dynamic."""
    return tf.ensure_shape(tf.zeros([batch if size is None else size for size in shape]), shape)


def _steps_per_chunk(length: int, states: Sequence[Tensor]) -> int:
    """Return how many steps a loop iteration has: up to eight, so that few steps are left over.

    If the states are images, an iteration has one step. Loop overhead is negligible compared with their convolutions.
    """
    if any(len(state.shape) > 2 for state in states):
        return 1
    if length <= 8:
        return length
    return min(range(8, 3, -1), key=lambda steps: length % steps)


def _scan(
    trace: Trace,
    scans: dict[str, Scan],
    step: Step,
    sequences: Sequence[Tensor],
    states: Sequence[Tensor],
    all_outputs: bool,
) -> tuple[Tensor, list[Tensor]]:
    """Add one call to the graph for all complete chunks, and unroll the remaining steps after it.

    Returns:
        The time-major outputs (only the last one, unless ``all_outputs`` is set), and the states after the last step.
    """

    def chunk(*inputs: Tensor) -> list[Tensor]:
        parts = inputs[: len(sequences)]
        states = list(inputs[len(sequences) :])
        outputs = []
        unstacked = [tf.unstack(part) for part in parts]
        for step_inputs in zip(*unstacked, strict=True):
            output, states = step(step_inputs, states)
            outputs.append(output)
        if not all_outputs:
            outputs = outputs[-1:]
        return [tf.stack(outputs), *states]

    length = sequences[0].shape[0]
    steps = _steps_per_chunk(length, states)
    chunk_count, remainder = divmod(length, steps)
    sequence_specs = [tf.TensorSpec((steps, *x.shape[1:]), x.dtype) for x in sequences]
    state_specs = [tf.TensorSpec(state.shape, state.dtype) for state in states]
    program = trace(chunk, sequence_specs + state_specs)
    slots = sorted({program.slot(op) for op in program.operations if op.type == "ReadVariableOp"})
    shapes = [tuple(tensor.shape) for tensor in program.outputs]
    if all_outputs:
        shapes[0] = (chunk_count * steps, *shapes[0][1:])

    def shapes_only(*inputs: Tensor) -> list[Tensor]:
        return [_zeros(shape, tf.shape(inputs[0])[1]) for shape in shapes]

    chunked = sequences
    if remainder:
        chunked = [x[: chunk_count * steps] for x in sequences]
    weights = [program.variables[slot].read_value() for slot in slots]
    inputs = [*chunked, *states, *program.captured, *weights]
    marker = _ORIGINAL_TF_FUNCTION(shapes_only, autograph=False).get_concrete_function(*inputs)
    scans[tf.compat.as_str(marker.name)] = Scan(
        program, slots, steps, chunk_count, len(sequences), len(states), all_outputs
    )
    outputs, *states = marker(*inputs)
    if remainder:
        left_over = [x[chunk_count * steps :] for x in sequences]
        remaining_outputs, *states = chunk(*left_over, *states)
        outputs = tf.concat([outputs, remaining_outputs], 0) if all_outputs else remaining_outputs
    return outputs, list(states)


@dataclass(frozen=True, slots=True)
class Scan:
    """A recurrent layer that was traced.

    The call's inputs are the time-major sequences, the states, any other tensors that the cell captures (such as a
    dropout mask), and the weights.

    Attributes:
        program: a chunk of steps.
        slots: indices of the weights that the chunk reads.
        steps: number of steps in one chunk.
        chunks: number of chunks.
        sequences: number of sequences.
        states: number of states.
        all_outputs: whether each step has an output, or only the last one.
    """

    program: Chunk
    slots: list[int]
    steps: int
    chunks: int
    sequences: int
    states: int
    all_outputs: bool
