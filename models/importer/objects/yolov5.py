"""YOLOv5, whose last convolution on each grid computes the boxes, the objectness and the classes of several anchors."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.models.autodiff.shapes import concatenate, slice_axis, transpose
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.layers import Layer, find_layers
from fleetfed.models.importer.network import Network, Node
from fleetfed.models.importer.objects.box_format import infer_box_scales
from fleetfed.models.importer.objects.branches import last_layers, with_slice, with_trained_branch
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import Objects

BOX_AND_OBJECTNESS_VALUES: Final = 5
"""The values of a candidate that come before its classes."""
_MAX_SCORE_ERROR: Final = 0.02
_MAX_SCORE_ERROR_QUANTIZATION_STEPS: Final = 2.0


class YoloV5:
    """A file whose only output has the shape (1, candidates, 5 + classes). `families.Ssd` documents the members.

    The file's own operators decode the boxes, so any anchors and any number of grids work.

    Attributes:
        heads: the last convolution of each grid, in the order of their candidates.
    """

    name = "YOLOv5"

    def __init__(self, network: Network, output: int, heads: Sequence[Node], picture: tuple[int, ...]) -> None:
        self.heads = heads
        self.outputs = (output,)
        self.scales: tuple[float, ...] = (1.0,) * 4
        self._values = network.tensors[output].shape[2]
        classes = self._values - BOX_AND_OBJECTNESS_VALUES
        self.objects = Objects(classes=classes, trained=(), threshold=0.25, has_objectness=True)
        self._picture = picture
        self._is_ordered_by_anchor = False

    def infer_box_format(self, network: Network, run: Mapping[int, Array]) -> None:
        """Detect the boxes' unit and the candidates' order. Raise `ConfigError` if the output has another meaning."""
        (output,) = self.outputs
        rows = run[output][0]
        self.scales = infer_box_scales(rows[:, :4].T, self._picture, self.name)
        logits = [run[head.outputs[0]] for head in self.heads]
        by_cell = [grid.reshape(-1, grid.shape[-1] // self._values, self._values) for grid in logits]
        errors = []
        for order in (by_cell, [grid.swapaxes(0, 1) for grid in by_cell]):
            ordered = np.concatenate([grid.reshape(-1, self._values) for grid in order])[:, 4:]
            errors.append(np.abs((1 + np.tanh(ordered / 2)) / 2 - rows[:, 4:]).max())
        self._is_ordered_by_anchor = errors[1] < errors[0]
        # A float output may be a copy of quantized rows.
        grids = (tensor.grid for tensor in network.tensors if tensor.shape == network.tensors[output].shape)
        step = max((float(grid.scale.max()) for grid in grids if grid), default=0.0)
        if not min(errors) <= _MAX_SCORE_ERROR + _MAX_SCORE_ERROR_QUANTIZATION_STEPS * step:
            raise ConfigError(
                "it looks like a YOLOv5, but its objectness and classes are not the sigmoids of its last convolutions. "
                "Export it with YOLOv5's export.py, without --nms"
            )

    def choose_layers(self, network: Network, depth: int, objects: Objects) -> list[Layer]:
        """Return the heads, in which the trained classes learn. The objectness counts as a hidden layer."""
        if depth > 2:
            raise ConfigError(
                "the hidden layers of a YOLOv5 affect its boxes, which do not learn. Pass --last-layers 2, which "
                "trains its objectness too"
            )
        columns = [4] * objects.trains_hidden_layers + [BOX_AND_OBJECTNESS_VALUES + each for each in objects.trained]
        by_number = {layer.nodes[0].number: layer for layer in find_layers(network)}
        layers = []
        for head in self.heads:
            filters = np.arange(network.tensors[head.outputs[0]].shape[-1]).reshape(-1, self._values)
            layers.append(replace(by_number[head.number], filters=tuple(filters[:, columns].ravel().tolist())))
        return layers

    def for_training(self, network: Network, layers: Sequence[Layer]) -> tuple[Network, list[int]]:
        """The first tensor holds the original's boxes and objectness. The others are the outputs of the heads."""
        network, heads = with_trained_branch(network, layers, [head.outputs[0] for head in self.heads])
        shape = *network.tensors[self.outputs[0]].shape[:2], BOX_AND_OBJECTNESS_VALUES
        network, boxes = with_slice(network, self.outputs[0], shape)
        return network, [boxes, *heads]

    def candidates(self, tensors: Sequence[Tensor]) -> Tensor:
        """Return the boxes, the original's objectness, and the logits of the objectness and of the classes."""
        original, *heads = tensors
        count = original.shape[0]
        grids = []
        for head in heads:
            by_cell = head.reshape(count, -1, head.shape[-1] // self._values, self._values)
            ordered = transpose(by_cell, 0, 2, 1, 3) if self._is_ordered_by_anchor else by_cell
            grids.append(ordered.reshape(count, -1, self._values))
        logits = slice_axis(concatenate(grids, 1), 2, 4, None)
        return concatenate([original / np.array([*self.scales, 1], np.float32), logits], 2)


def find_yolov5(network: Network, output: int, picture: tuple[int, ...]) -> YoloV5 | None:
    """Return the decoder if an output of three axes has a row for each anchor of each cell of the last convolutions."""
    _, candidates, values = network.tensors[output].shape
    layers = last_layers(network, 1)
    heads = [layer.nodes[0] for layer in layers if len(layer.nodes) == 1 and layer.nodes[0].kind == "CONV_2D"]
    shapes = [network.tensors[head.outputs[0]].shape for head in heads]
    if values <= BOX_AND_OBJECTNESS_VALUES or len(heads) != len(layers) or any(shape[-1] % values for shape in shapes):
        return None
    sigmoids = {node.outputs[0] for node in network.nodes if node.kind == "LOGISTIC"}
    results = [network.with_dependents(head.outputs) for head in heads]
    if sum(map(math.prod, shapes)) != candidates * values or any(map(sigmoids.isdisjoint, results)):
        return None
    for node in reversed(network.nodes):
        if node.kind == "CONCATENATION" and network.tensors[node.outputs[0]].shape == (1, candidates, values):
            ordered = [head for part in node.inputs for head, own in zip(heads, results, strict=True) if part in own]
            return YoloV5(network, output, ordered, picture) if len(ordered) == len(heads) else None
    return None
