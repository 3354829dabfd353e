"""Attach the original file to its trainable model, so that devices can write the weights back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.notes import Detail
from fleetfed.models.importer.layers import Layer
from fleetfed.models.importer.loops import Loop, may_run_forever
from fleetfed.models.importer.network import ABSENT_TENSOR, Network, parse_original
from fleetfed.shared.model.attachments import Origin, OriginLayer
from fleetfed.shared.model.flatbuffer import address_of
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import BIAS_ROLE, KERNEL_ROLE, hash_weights, write_back
from fleetfed.shared.model.probe import random_examples
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.system.output import format_size

RELEASES_TRAINABLE_NOTE: Final = (
    "So applications on devices get the trainable float32 file, not the original's form, and must be adapted to it."
)


def attach_original(
    built: BuiltModel,
    data: bytes,
    network: Network,
    layers: Sequence[Layer],
    outputs: Sequence[int],
    *,
    loops: Sequence[Loop] = (),
    **decoding: Any,
) -> BuiltModel:
    """Attach the original file, if weights can be written back to it. Add notes on which file applications get.

    Args:
        built: the trainable model, with its initial weights.
        data: the original file.
        network: the imported part of the original, with its loops unrolled.
        layers: the layers that learn.
        outputs: the value for `Origin.outputs`.
        loops: the loops that were unrolled.
        decoding: ``box_scales`` for an object detector.

    Raises:
        ConfigError: the original's tensors overlap.
    """
    if _shares_weights(data, layers, loops):
        return built.with_notes(f"Another subgraph of the file uses the trained weights too. {RELEASES_TRAINABLE_NOTE}")
    built, span = built.attach(data)
    origin = Origin(
        file=span,
        first_weights=hash_weights(read_weights(built.data, built.card.table)),
        layers=tuple(origin_layer_of(network, layer) for layer in layers),
        inputs=tuple(network.inputs.values()),
        outputs=tuple(outputs),
        is_runnable=True,
        **decoding,
    )
    card = replace(built.card, origin=origin)
    size = format_size(len(data))
    notes: list[str] = [Detail(f"Applications on devices get the original file ({size}) with the trained weights.")]
    written = write_back(built.data, card)
    if may_run_forever(data):
        notes.append(
            "The rest of the file has a loop or a branch that may never end. So release checks and CurrentModel run "
            "the trainable file instead."
        )
        return replace(built, card=replace(card, origin=replace(origin, is_runnable=False))).with_notes(*notes)
    try:
        OrdinaryModel(written.data, card).infer(random_examples(card, 1))
    except (ValueError, RuntimeError) as error:
        card = replace(card, origin=replace(origin, is_runnable=False))
        notes.append(
            f"A plain runtime cannot run the whole file ({str(error)[:100]!r}). So release checks and CurrentModel run "
            "the trainable file instead."
        )
    return replace(built, card=card).with_notes(*notes)


def origin_layer_of(network: Network, layer: Layer) -> OriginLayer:
    """Return what the write-back must know about a layer."""
    bias = layer.input(BIAS_ROLE) if KERNEL_ROLE in layer.weights else ABSENT_TENSOR
    has_integer_bias = bias != ABSENT_TENSOR and network.tensors[bias].grid is not None
    # An integer bias's scale is the kernel's scale times the input's. If other operators share the bias, the scales
    # cannot change, so the write-back clips the kernel instead.
    keeps_scales = has_integer_bias and (BIAS_ROLE not in layer.weights or len(layer.nodes) > 1)
    return OriginLayer(
        name=layer.name,
        weights=layer.weights,
        is_depthwise=layer.is_depthwise,
        keeps_scales=keeps_scales,
        filters=layer.filters,
    )


def _shares_weights(data: bytes, layers: Sequence[Layer], loops: Sequence[Loop]) -> bool:
    """Return whether a subgraph that was not imported has the bytes of a trained weight."""
    model = parse_original(data)
    imported = {0, *(loop.subgraph for loop in loops)}
    contents = []
    others = []
    for index, graph in enumerate(model.subgraphs):
        graph_contents = [model.buffers[tensor.buffer].data for tensor in graph.tensors or ()]
        contents += graph_contents
        if index not in imported:
            others += graph_contents
    trained = [contents[number] for layer in layers for number in layer.weights.values()]
    addresses = {address_of(array) for array in others if array is not None}
    return any(address_of(array) in addresses for array in trained if array is not None)
