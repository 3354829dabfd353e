"""Run a recurrent layer as a WHILE loop over chunks of unrolled steps, forward and backward.

Only the states between chunks are kept. The backward pass recomputes the others. Buffers are rolled by a chunk per
iteration: a slice at a variable position would make all later shapes dynamic.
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
    keep = node.replay.program.is_active(node.operation.outputs)
    blank = _blank(sequences[0])

    def turn(
        sequences: list[Tensor], outputs: Tensor, kept: list[Tensor], states: list[Tensor]
    ) -> tuple[list[Tensor], Tensor, list[Tensor], list[Tensor]]:
        now = [x[: scan.steps] for x in sequences]
        output, *after = node.replay.within(program, weights.__getitem__).forward(*now, *states, *captured)
        return (
            [_append(x, part) for x, part in zip(sequences, now, strict=True)],
            _append(outputs, output),
            [_append(buffer, tf.expand_dims(state, 0)) for buffer, state in zip(kept, states, strict=False)],
            after,
        )

    outputs = blank(node.operation.outputs[0].shape)
    kept = [blank((scan.turns, *state.shape)) for state in states] if keep else []
    _, outputs, kept, states = _loop(scan, turn, (sequences, outputs, kept, states))
    node.replay.kept[node.operation.name] = kept
    return [outputs, *states]


def backward(scan: Scan, node: Node, flows: Sequence[Tensor | None]) -> list[Tensor | None]:
    """Walk the chunks backwards, each recomputed from the states before it; returns a gradient per input."""
    program: Program = scan.program
    sequences, _, captured, weights = _inputs(scan, node)
    active = [node.replay.program.is_active([tensor]) for tensor in node.operation.inputs]
    # States carry gradients from chunk to chunk, wanted outside or not.
    wanted = [*active[: scan.sequences], *[True] * scan.states, *active[scan.sequences + scan.states :]]
    wanted = wanted[: len(program.inputs)]
    program.activate(wanted)
    trained = [slot for slot in scan.slots if slot in program.trainable]
    blank = _blank(sequences[0])
    flow, *state_flows = (
        blank(tensor.shape) if given is None else given
        for given, tensor in zip(flows, node.operation.outputs, strict=True)
    )
    places = [place for place, is_wanted in enumerate(wanted) if is_wanted]
    of_sequences = [place for place in places if place < scan.sequences]
    of_captured = [place for place in places if place >= scan.sequences + scan.states]

    def turn(
        sequences: list[Tensor],
        kept: list[Tensor],
        flow: Tensor,
        state_flows: list[Tensor],
        sequence_flows: list[Tensor],
        totals: list[Tensor],
    ) -> tuple[Any, ...]:
        replay = node.replay.within(program, weights.__getitem__)
        now = [x[-scan.steps :] for x in sequences]
        replay.forward(*now, *(buffer[-1] for buffer in kept), *captured)
        found: dict[int, Tensor] = {}
        last = flow[-scan.steps :] if scan.all_outputs else flow
        gradients = replay.backward([last, *state_flows], found.__setitem__)
        new = [gradients[place] for place in of_captured] + [found.get(slot) for slot in trained]
        return (
            [_prepend(x, part) for x, part in zip(sequences, now, strict=True)],
            [_prepend(buffer, buffer[-1:]) for buffer in kept],
            _prepend(flow, last) if scan.all_outputs else tf.zeros_like(flow),
            [
                tf.zeros_like(before) if gradient is None else gradient
                for gradient, before in zip(gradients[scan.sequences :], state_flows, strict=False)
            ],
            [_prepend(buffer, gradients[place]) for buffer, place in zip(sequence_flows, of_sequences, strict=True)],
            [total if more is None else total + more for total, more in zip(totals, new, strict=True)],
        )

    start = (
        sequences,
        node.replay.kept[node.operation.name],
        flow,
        state_flows,
        [blank(sequences[place].shape) for place in of_sequences],
        [blank(captured[place - scan.sequences - scan.states].shape) for place in of_captured]
        + [blank(weights[slot].shape) for slot in trained],
    )
    *_, state_flows, sequence_flows, totals = _loop(scan, turn, start)
    result: list[Tensor | None] = [None] * len(node.operation.inputs)
    first_weight = len(program.inputs)
    filled = [*of_sequences, *of_captured, *(first_weight + scan.slots.index(slot) for slot in trained)]
    for place, gradient in zip(filled, [*sequence_flows, *totals], strict=True):
        result[place] = gradient
    result[scan.sequences : scan.sequences + scan.states] = state_flows
    return result


def _inputs(scan: Scan, node: Node) -> tuple[list[Tensor], list[Tensor], list[Tensor], dict[int, Tensor]]:
    inputs, states = node.inputs, scan.sequences + scan.states
    weights = len(scan.program.inputs)
    return (
        inputs[: scan.sequences],
        inputs[scan.sequences : states],
        inputs[states:weights],
        dict(zip(scan.slots, inputs[weights:], strict=True)),
    )


def _loop(scan: Scan, body: Callable[..., Any], values: tuple[Any, ...]) -> Any:
    if scan.turns == 1:
        return body(*values)
    return tf.while_loop(
        lambda turn, *_: turn < scan.turns, lambda turn, *v: (turn + 1, *body(*v)), (tf.constant(0), *values)
    )[1:]


def _blank(sequence: Tensor) -> Callable[[Sequence[int | None]], Tensor]:
    """Make zeros of any shape while the file runs: as constants they would take as much room in it as in memory.

    Nothing is above and below 0 at once, which the converter does not see.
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
