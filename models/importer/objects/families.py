"""The object detectors that can be trained. Each family turns some of its tensors into boxes and logits.

`shared.model.scoring.detections.decode` does the same for a written-back file. Each import compares both decoders.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
from flatbuffers import flexbuffers

from fleetfed.models.autodiff import functions as f
from fleetfed.models.autodiff.shapes import concatenate, slice_axis, take, transpose
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.interface import last_operator
from fleetfed.models.importer.layers import Layer
from fleetfed.models.importer.network import Network, Node, parse_original
from fleetfed.models.importer.objects.box_format import infer_box_scales
from fleetfed.models.importer.objects.branches import choose_layers, with_slice
from fleetfed.models.importer.objects.fomo import Fomo, find_fomo
from fleetfed.models.importer.objects.yolov5 import YoloV5, find_yolov5
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_DETECTIONS, Objects
from fleetfed.shared.model.pixels import picture_shape

POST_PROCESSING_OPERATOR: Final = "TFLite_Detection_PostProcess"


class _SeparateBranches(ABC):
    """A detector whose boxes and classes come from different convolutions."""

    boxes: int
    logits: int

    @abstractmethod
    def by_class(self, logits: Tensor) -> Tensor:
        """Return the logits in the shape (n, candidates, classes)."""

    @abstractmethod
    def decode(self, boxes: Tensor) -> Tensor:
        """Return the boxes in the shape (n, candidates, 4)."""

    def choose_layers(self, network: Network, depth: int, objects: Objects) -> list[Layer]:
        """Return the layers that learn; see `branches.choose_layers`."""
        return choose_layers(network, self.logits, self.by_class, depth, objects.trained)

    def for_training(self, network: Network, layers: Sequence[Layer]) -> tuple[Network, list[int]]:
        """Return the network to train, and the tensors that `candidates` takes."""
        return network, [self.boxes, self.logits]

    def with_boxes(self, network: Network) -> tuple[Network, int]:
        """Return a network with a tensor that holds only what `decode` needs, and its index."""
        return network, self.boxes

    def candidates(self, tensors: Sequence[Tensor]) -> Tensor:
        """Return the scores that `fleetfed.models.autodiff.box_loss` takes."""
        boxes, logits = tensors
        return concatenate([self.decode(boxes), self.by_class(logits)], 2)


class Ssd(_SeparateBranches):
    """A file that ends in TFLite's post-processing operator (Liu et al. 2016).

    Attributes:
        name: the family's name.
        boxes, logits: the indices of the tensors that `decode` and `by_class` take.
        outputs, scales: the values for `Origin.outputs` and `Origin.box_scales`.
        objects: the detector's settings, with the family's usual threshold. Class names and trained classes are not set
            yet.
    """

    name = "SSD"

    def __init__(self, data: bytes, network: Network, operator: Node, sigmoid: Node) -> None:
        settings = flexbuffers.Loads(bytes(parse_original(data).subgraphs[0].operators[operator.number].customOptions))
        self.boxes = operator.inputs[0]
        self.logits = sigmoid.inputs[0]
        self.outputs = operator.inputs
        self.scales = tuple(float(settings[f"{axis}_scale"]) for axis in "yxhw")
        self._anchors = network.tensors[operator.inputs[2]].values().reshape(1, -1, 4)
        self.objects = Objects(
            classes=int(settings["num_classes"]),
            trained=(),
            threshold=0.5,
            most_detections=min(int(settings["max_detections"]), MAX_DETECTIONS),
            min_score=max(float(settings["nms_score_threshold"]), 0.0),
            most_overlap=float(settings["nms_iou_threshold"]),
            suppresses_across_classes=not settings.get("use_regular_nms"),
        )

    def infer_box_format(self, network: Network, run: Mapping[int, Array]) -> None:
        """Do nothing: an SSD's post-processing operator already specifies the box format."""

    def by_class(self, logits: Tensor) -> Tensor:
        """Return the logits in the shape (n, candidates, classes)."""
        rows = logits.reshape(logits.shape[0], self._anchors.shape[1], -1)
        return slice_axis(rows, 2, rows.shape[2] - self.objects.classes, None)

    def decode(self, boxes: Tensor) -> Tensor:
        """Return the boxes in the shape (n, candidates, 4)."""
        offsets = boxes.reshape(boxes.shape[0], -1, 4) / np.array(self.scales, np.float32)
        center = slice_axis(offsets, 2, 0, 2) * self._anchors[..., 2:] + self._anchors[..., :2]
        size = f.exp(f.clip(slice_axis(offsets, 2, 2, 4), -np.inf, 10.0)) * self._anchors[..., 2:]
        return take(concatenate([center, size], 2), 2, [1, 0, 3, 2])


class Yolo(_SeparateBranches):
    """A file whose only output has the shape (1, 4 + classes, candidates). `Ssd` documents the members."""

    name = "YOLOv8"

    def __init__(self, network: Network, output: int, sigmoid: Node, picture: tuple[int, ...]) -> None:
        self.boxes = output
        self.logits = sigmoid.inputs[0]
        self.outputs = (output,)
        self.scales: tuple[float, ...] = (1.0,) * 4
        self.objects = Objects(classes=network.tensors[output].shape[1] - 4, trained=(), threshold=0.25)
        self._picture = picture

    def infer_box_format(self, network: Network, run: Mapping[int, Array]) -> None:
        """Detect whether boxes are in pixels. Raise `ConfigError` if they are corners instead of center and size."""
        self.scales = infer_box_scales(run[self.boxes][0, :4], self._picture, self.name)

    def with_boxes(self, network: Network) -> tuple[Network, int]:
        """Return a network with a tensor that holds only what `decode` needs, and its index."""
        return with_slice(network, self.boxes, (1, 4, network.tensors[self.boxes].shape[2]))

    def by_class(self, logits: Tensor) -> Tensor:
        """Return the logits in the shape (n, candidates, classes)."""
        return transpose(logits.reshape(logits.shape[0], self.objects.classes, -1), 0, 2, 1)

    def decode(self, boxes: Tensor) -> Tensor:
        """Return the boxes in the shape (n, candidates, 4)."""
        return transpose(slice_axis(boxes, 1, 0, 4), 0, 2, 1) / np.array(self.scales, np.float32)


Family = Ssd | Yolo | YoloV5 | Fomo


def find_family(data: bytes, network: Network) -> Family | None:
    """Return the decoder for a file and its network, or None if it belongs to no family."""
    inputs = [network.tensors[number].shape[1:] for number in network.inputs.values()]
    picture = picture_shape(inputs[0]) if len(inputs) == 1 and len(inputs[0]) == 3 else None
    if picture is None:
        return None
    for node in network.nodes:
        if node.kind == POST_PROCESSING_OPERATOR and len(node.inputs) == 3 and network.is_constant(node.inputs[2]):
            last = last_operator(network, node.inputs[1])
            return Ssd(data, network, node, last) if last and last.kind == "LOGISTIC" else None
    output, *others = network.outputs.values()
    shape = network.tensors[output].shape
    if not others and len(shape) == 4:
        return find_fomo(network, output, picture)
    if others or len(shape) != 3:
        return None
    for node in reversed(network.nodes):
        if node.kind == "LOGISTIC" and network.tensors[node.outputs[0]].shape == (1, shape[1] - 4, shape[2]):
            return Yolo(network, output, node, picture)
    return find_yolov5(network, output, picture)
