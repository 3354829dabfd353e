"""Edge Impulse's FOMO, which classifies each cell of a grid as background or as the center of an object."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from fleetfed.models.autodiff.shapes import concatenate, slice_axis
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.interface import last_operator
from fleetfed.models.importer.layers import Layer
from fleetfed.models.importer.network import Network, Node
from fleetfed.models.importer.objects.branches import choose_layers, with_trained_branch
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_GRID_SIDE_CELLS, Objects
from fleetfed.shared.model.scoring.fomo_grid import cell_boxes

FOMO_CELL_PIXELS: Final = 8
_OTHER_CELL_PIXELS: Final = (2, 4, 16, 32)
"""Edge Impulse's expert mode can cut the backbone elsewhere. Only its hidden layer then identifies a FOMO."""
_HIDDEN_FILTERS: Final = 32
_UPSAMPLING_OPERATORS: Final = frozenset({"RESIZE_BILINEAR", "RESIZE_NEAREST_NEIGHBOR", "TRANSPOSE_CONV"})
"""A network with one of these is a segmentation model."""


class Fomo:
    """A file whose only output has the shape (1, rows, columns, 1 + classes). `families.Ssd` documents the members."""

    name = "FOMO"
    scales: tuple[float, ...] = (1.0,) * 4

    def __init__(self, network: Network, output: int, softmax: Node) -> None:
        _, rows, columns, scores = network.tensors[output].shape
        self.outputs = (output,)
        self.logits = softmax.inputs[0]
        self.objects = Objects(classes=scores - 1, trained=(), threshold=0.5, grid=(rows, columns))
        self._factor = softmax.options.get("beta", 1.0)

    def infer_box_format(self, network: Network, run: Mapping[int, Array]) -> None:
        """Do nothing: each box is a cell."""

    def choose_layers(self, network: Network, depth: int, objects: Objects) -> list[Layer]:
        """Return the layers that learn."""
        return choose_layers(network, self.logits, self._by_class, depth, objects.trained)

    def for_training(self, network: Network, layers: Sequence[Layer]) -> tuple[Network, list[int]]:
        """The tensors are the original's probabilities, and the logits."""
        network, logits = with_trained_branch(network, layers, [self.logits])
        return network, [*self.outputs, *logits]

    def candidates(self, tensors: Sequence[Tensor]) -> Tensor:
        """Return the cells' boxes, the original's probabilities, and the logits."""
        original, logits = (tensor.reshape(tensor.shape[0], -1, 1 + self.objects.classes) for tensor in tensors)
        boxes = Tensor.of(logits.graph, cell_boxes(self.objects.grid)[None])
        return concatenate([boxes, original, logits * self._factor], 2)

    def _by_class(self, logits: Tensor) -> Tensor:
        return slice_axis(logits.reshape(logits.shape[0], -1, 1 + self.objects.classes), 2, 1, None)


def find_fomo(network: Network, output: int, picture: tuple[int, ...]) -> Fomo | None:
    """Return the decoder if an output of four axes is a coarse grid, from a pointwise convolution and a softmax."""
    shape = network.tensors[output].shape
    softmax = last_operator(network, output)
    if softmax is None or softmax.kind != "SOFTMAX" or min(shape[1:]) < 2 or max(shape[1:3]) > MAX_GRID_SIDE_CELLS:
        return None
    head = last_operator(network, softmax.inputs[0])
    if head is None or not _is_pointwise(network, head) or network.tensors[head.outputs[0]].shape != shape:
        return None
    if any(node.kind in _UPSAMPLING_OPERATORS for node in network.nodes):
        return None
    hidden = last_operator(network, head.inputs[0])
    has_usual_head = (
        hidden is not None
        and _is_pointwise(network, hidden)
        and network.tensors[hidden.outputs[0]].shape[-1] == _HIDDEN_FILTERS
    )
    for pixels in (FOMO_CELL_PIXELS, *(_OTHER_CELL_PIXELS if has_usual_head else ())):
        # A side that is not a multiple of the cell's is rounded either way, depending on the padding.
        if all(abs(side / pixels - cells) < 1 for side, cells in zip(picture[:2], shape[1:3], strict=True)):
            return Fomo(network, output, softmax)
    return None


def _is_pointwise(network: Network, node: Node) -> bool:
    return node.kind == "CONV_2D" and network.tensors[node.inputs[1]].shape[1:3] == (1, 1)
