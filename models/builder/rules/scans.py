"""Run a recurrent layer as a WHILE loop over chunks of unrolled steps, forward and backward.

Only the states between chunks are kept. The backward pass recomputes the states within a chunk. Buffers are rotated by
one chunk per iteration, because a slice at a variable position would make all later shapes dynamic.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.recurrent import Scan
from fleetfed.models.builder.trace import Program

Tensor = Any


def forward(scan: Scan, node: Node) -> list[Tensor]:
    """Run the layer. If a backward pass follows, the states before each chunk are kept."""
    program: Program = scan.program
    sequences, states, captured, weights = _inputs(scan, node)
    keeps_states = node.replay.program.is_active(node.operation.outputs)
    zeros = _zeros_factory(sequences[0])

    def iteration(
        sequences: list[Tensor], outputs: Tensor, saved_states: list[Tensor], states: list[Tensor]
    ) -> tuple[list[Tensor], Tensor, list[Tensor], list[Tensor]]:
        chunk = [x[: scan.steps] for x in sequences]
        output, *next_states = node.replay.within(program, weights.__getitem__).forward(*chunk, *states, *captured)
        return (
            [_append(x, part) for x, part in zip(sequences, chunk, strict=True)],
            _append(outputs, output),
            [_append(buffer, tf.expand_dims(state, 0)) for buffer, state in zip(saved_states, states, strict=False)],
            next_states,
        )

    outputs = zeros(node.operation.outputs[0].shape)
    saved_states = [zeros((scan.chunks, *state.shape)) for state in states] if keeps_states else []
    _, outputs, saved_states, states = _loop(scan, iteration, (sequences, outputs, saved_states, states))
    node.replay.saved[node.operation.name] = saved_states
    return [outputs, *states]


def backward(scan: Scan, node: Node, grads: Sequence[Tensor | None]) -> list[Tensor | None]:
    """Recompute each chunk from its saved states in reverse order, and return a gradient per input."""
    program: Program = scan.program
    sequences, _, captured, weights = _inputs(scan, node)
    first_captured = scan.sequences + scan.states
    needs_gradient = _needs_gradients(scan, node)
    program.activate(needs_gradient)
    trained = [slot for slot in scan.slots if slot in program.trainable]
    zeros = _zeros_factory(sequences[0])
    grad, *state_grads = _fill_output_grads(grads, node.operation.outputs, zeros)
    indices = [index for index, is_needed in enumerate(needs_gradient) if is_needed]
    sequence_indices = [index for index in indices if index < scan.sequences]
    captured_indices = [index for index in indices if index >= first_captured]

    def iteration(
        sequences: list[Tensor],
        saved_states: list[Tensor],
        grad: Tensor,
        state_grads: list[Tensor],
        sequence_grads: list[Tensor],
        totals: list[Tensor],
    ) -> tuple[Any, ...]:
        replay = node.replay.within(program, weights.__getitem__)
        chunk = [x[-scan.steps :] for x in sequences]
        states = [buffer[-1] for buffer in saved_states]
        replay.forward(*chunk, *states, *captured)
        gradient_by_slot: dict[int, Tensor] = {}
        chunk_grad = grad[-scan.steps :] if scan.all_outputs else grad
        gradients = replay.backward([chunk_grad, *state_grads], gradient_by_slot.__setitem__)

        # Each buffer rotates, so that the next iteration finds its chunk at the end.
        sequences = _prepend_each(sequences, chunk)
        saved_states = [_prepend(buffer, buffer[-1:]) for buffer in saved_states]
        grad = _prepend(grad, chunk_grad) if scan.all_outputs else tf.zeros_like(grad)
        state_grads = _fill_state_grads(gradients[scan.sequences :], state_grads)
        sequence_grads = _prepend_each(sequence_grads, [gradients[index] for index in sequence_indices])
        captured_gradients = [gradients[index] for index in captured_indices]
        weight_gradients = [gradient_by_slot.get(slot) for slot in trained]
        totals = _add_each(totals, captured_gradients + weight_gradients)
        return sequences, saved_states, grad, state_grads, sequence_grads, totals

    saved_states = node.replay.saved[node.operation.name]
    sequence_grads = [zeros(sequences[index].shape) for index in sequence_indices]
    captured_totals = [zeros(captured[index - first_captured].shape) for index in captured_indices]
    weight_totals = [zeros(weights[slot].shape) for slot in trained]
    start = (sequences, saved_states, grad, state_grads, sequence_grads, captured_totals + weight_totals)
    *_, state_grads, sequence_grads, totals = _loop(scan, iteration, start)
    result: list[Tensor | None] = [None] * len(node.operation.inputs)
    first_weight = len(program.inputs)
    weight_indices = [first_weight + scan.slots.index(slot) for slot in trained]
    filled = sequence_indices + captured_indices + weight_indices
    for index, gradient in zip(filled, [*sequence_grads, *totals], strict=True):
        result[index] = gradient
    result[scan.sequences : first_captured] = state_grads
    return result


def _needs_gradients(scan: Scan, node: Node) -> list[bool]:
    """Return for each input of a chunk whether it needs a gradient."""
    needs_gradient = [node.replay.program.is_active([tensor]) for tensor in node.operation.inputs]
    # States always carry gradients from chunk to chunk, even if the caller does not need them.
    for state in range(scan.states):
        needs_gradient[scan.sequences + state] = True
    return needs_gradient[: len(scan.program.inputs)]


def _fill_output_grads(
    grads: Sequence[Tensor | None], outputs: Sequence[Tensor], zeros: Callable[..., Tensor]
) -> list[Tensor]:
    filled = []
    for grad, output in zip(grads, outputs, strict=True):
        filled.append(zeros(output.shape) if grad is None else grad)
    return filled


def _fill_state_grads(gradients: Sequence[Tensor | None], previous: Sequence[Tensor]) -> list[Tensor]:
    filled = []
    for gradient, before in zip(gradients, previous, strict=False):
        filled.append(tf.zeros_like(before) if gradient is None else gradient)
    return filled


def _add_each(totals: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> list[Tensor]:
    sums = []
    for total, gradient in zip(totals, gradients, strict=True):
        sums.append(total if gradient is None else total + gradient)
    return sums


def _inputs(scan: Scan, node: Node) -> tuple[list[Tensor], list[Tensor], list[Tensor], dict[int, Tensor]]:
    inputs = node.inputs
    first_captured = scan.sequences + scan.states
    first_weight = len(scan.program.inputs)
    return (
        inputs[: scan.sequences],
        inputs[scan.sequences : first_captured],
        inputs[first_captured:first_weight],
        dict(zip(scan.slots, inputs[first_weight:], strict=True)),
    )


def _loop(scan: Scan, body: Callable[..., Any], values: tuple[Any, ...]) -> Any:
    if scan.chunks == 1:
        return body(*values)
    return tf.while_loop(
        lambda iteration, *_: iteration < scan.chunks,
        lambda iteration, *v: (iteration + 1, *body(*v)),
        (tf.constant(0), *values),
    )[1:]


def _zeros_factory(sequence: Tensor) -> Callable[[Sequence[int | None]], Tensor]:
    """Return a function that creates zeros at run time. As constants, they would take up space in the file.

    The zero comes from a condition that is always false, but that the converter cannot fold into a constant.
    """
    value = tf.reshape(tf.slice(sequence, [0] * len(sequence.shape), [1] * len(sequence.shape)), [])
    zero = tf.cast(tf.logical_and(value > 0, value < 0), tf.float32)
    batch = tf.shape(sequence)[1]
    return lambda shape: tf.ensure_shape(tf.fill([batch if size is None else size for size in shape], zero), shape)


def _append(buffer: Tensor, part: Tensor) -> Tensor:
    """Append to a fixed-length buffer, and drop the oldest entries."""
    return part if part.shape[0] == buffer.shape[0] else tf.concat([buffer[part.shape[0] :], part], 0)


def _prepend(buffer: Tensor, part: Tensor) -> Tensor:
    return part if part.shape[0] == buffer.shape[0] else tf.concat([part, buffer[: -part.shape[0]]], 0)


def _prepend_each(buffers: Sequence[Tensor], parts: Sequence[Tensor]) -> list[Tensor]:
    return [_prepend(buffer, part) for buffer, part in zip(buffers, parts, strict=True)]
