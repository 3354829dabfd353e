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
    first_captured = scan.sequences + scan.states
    wanted = _wanted_gradients(scan, node)
    program.activate(wanted)
    trained = [slot for slot in scan.slots if slot in program.trainable]
    blank = _blank(sequences[0])
    flow, *state_flows = _given_or_blank(flows, node.operation.outputs, blank)
    places = [place for place, is_wanted in enumerate(wanted) if is_wanted]
    of_sequences = [place for place in places if place < scan.sequences]
    of_captured = [place for place in places if place >= first_captured]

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
        states = [buffer[-1] for buffer in kept]
        replay.forward(*now, *states, *captured)
        found: dict[int, Tensor] = {}
        last = flow[-scan.steps :] if scan.all_outputs else flow
        gradients = replay.backward([last, *state_flows], found.__setitem__)

        # Each buffer rotates, so that the next turn finds its chunk at the end.
        sequences = _prepend_each(sequences, now)
        kept = [_prepend(buffer, buffer[-1:]) for buffer in kept]
        flow = _prepend(flow, last) if scan.all_outputs else tf.zeros_like(flow)
        state_flows = _given_or_zeros(gradients[scan.sequences :], state_flows)
        sequence_flows = _prepend_each(sequence_flows, [gradients[place] for place in of_sequences])
        captured_gradients = [gradients[place] for place in of_captured]
        weight_gradients = [found.get(slot) for slot in trained]
        totals = _add_each(totals, captured_gradients + weight_gradients)
        return sequences, kept, flow, state_flows, sequence_flows, totals

    kept = node.replay.kept[node.operation.name]
    sequence_flows = [blank(sequences[place].shape) for place in of_sequences]
    captured_totals = [blank(captured[place - first_captured].shape) for place in of_captured]
    weight_totals = [blank(weights[slot].shape) for slot in trained]
    start = (sequences, kept, flow, state_flows, sequence_flows, captured_totals + weight_totals)
    *_, state_flows, sequence_flows, totals = _loop(scan, turn, start)
    result: list[Tensor | None] = [None] * len(node.operation.inputs)
    first_weight = len(program.inputs)
    of_weights = [first_weight + scan.slots.index(slot) for slot in trained]
    filled = of_sequences + of_captured + of_weights
    for place, gradient in zip(filled, [*sequence_flows, *totals], strict=True):
        result[place] = gradient
    result[scan.sequences : first_captured] = state_flows
    return result


def _wanted_gradients(scan: Scan, node: Node) -> list[bool]:
    """Return for each input of a chunk whether it needs a gradient."""
    wanted = [node.replay.program.is_active([tensor]) for tensor in node.operation.inputs]
    # States carry gradients from chunk to chunk, wanted outside or not.
    for state in range(scan.states):
        wanted[scan.sequences + state] = True
    return wanted[: len(scan.program.inputs)]


def _given_or_blank(
    flows: Sequence[Tensor | None], outputs: Sequence[Tensor], blank: Callable[..., Tensor]
) -> list[Tensor]:
    filled = []
    for flow, output in zip(flows, outputs, strict=True):
        filled.append(blank(output.shape) if flow is None else flow)
    return filled


def _given_or_zeros(gradients: Sequence[Tensor | None], previous: Sequence[Tensor]) -> list[Tensor]:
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
    states = scan.sequences + scan.states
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


def _prepend_each(buffers: Sequence[Tensor], parts: Sequence[Tensor]) -> list[Tensor]:
    return [_prepend(buffer, part) for buffer, part in zip(buffers, parts, strict=True)]
