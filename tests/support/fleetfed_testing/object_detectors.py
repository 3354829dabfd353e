"""Tiny object detectors of all families, and pictures of colored squares. Class k is a square of the k-th color."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
from ai_edge_litert import schema_py_generated as schema
from flatbuffers import flexbuffers

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.export.graph import encode
from fleetfed.shared.model.boxes import MAX_LABELED_BOXES_PER_PICTURE
from fleetfed.shared.model.scoring.fomo_grid import cell_boxes
from fleetfed_testing.deployed import imported
from fleetfed_testing.picture_models import encode_with
from fleetfed_testing.small_graphs import Writer

SIZE = 32
NAMES = ("red", "green", "blue")
FAMILIES = ("ssd", "yolo")
"""Those whose boxes and classes have separate branches."""
ALL_FAMILIES = (*FAMILIES, "yolov5", "fomo")
_GRIDS = (4, 2)
_CANDIDATES = sum(each**2 for each in _GRIDS)
_BLIND_FILTER = np.repeat([0.05, -0.05], 12)
"""It responds to no color, but has a usual norm. A filter learns in proportion to its norm."""


class _Detector(Writer):
    """A frozen base whose features are the colors of each cell, for two grids."""

    def __init__(self) -> None:
        super().__init__(1, SIZE, SIZE, 3)
        self._rng = np.random.default_rng(0)
        self.features = []
        for cells in _GRIDS:
            step = SIZE // cells
            colors = np.tile(30 * np.eye(3) - 10, (8, 1))[:, None, None] / step**2
            self.features.append(self.conv(0, np.broadcast_to(colors, (24, step, step, 3)), -5, cells, relu=True))

    def round_features(self, step: float) -> None:
        for index, cells in enumerate(_GRIDS):
            shape = (1, cells, cells, 24)
            quantized = self.quantize(self("QUANTIZE", self.features[index], shape=shape), step, 0)
            self.features[index] = self("DEQUANTIZE", quantized, shape=shape)

    def conv(self, x: int, kernel: Any, bias: float, cells: int, *, relu: bool = False) -> int:
        weights = kernel.astype(np.float32), self._rng.normal(bias, 0.01, len(kernel)).astype(np.float32)
        settings = {"strideW": kernel.shape[1], "strideH": kernel.shape[1], "fusedActivationFunction": int(relu)}
        return self("CONV_2D", x, *weights, shape=(1, cells, cells, len(kernel)), options="Conv2D", **settings)

    def branches(self, values: int, bias: float, spread: float, *, hidden: bool = False) -> int:
        """Return the joined outputs of one branch for each grid, of shape (1, candidates, values)."""
        lists = []
        for x, cells in zip(self.features, _GRIDS, strict=True):
            if hidden:
                x = self.conv(x, np.eye(24)[:, None, None] + self._rng.normal(0, 0.01, (24, 1, 1, 24)), 0, cells)
            y = self.conv(x, self._rng.normal(0, spread, (values, 1, 1, 24)), bias, cells)
            lists.append(self("RESHAPE", y, np.array([1, cells**2, values], np.int32), shape=(1, cells**2, values)))
        return self("CONCATENATION", *lists, shape=(1, _CANDIDATES, values), options="Concatenation", axis=1)


def _anchors() -> Any:
    """Return the center y, the center x, the height and the width of each cell."""
    rows = [((y + 0.5) / n, (x + 0.5) / n, 1 / n, 1 / n) for n in _GRIDS for y in range(n) for x in range(n)]
    return np.array(rows, np.float32)


def ssd(squash: str = "LOGISTIC", *, metadata: bytes = b"", feature_step: float = 0) -> bytes:
    write = _Detector()
    if feature_step:
        write.round_features(feature_step)
    offsets, logits = write.branches(4, 0, 0.01), write.branches(1 + len(NAMES), -3, 0.05)
    scores = write(squash, logits, shape=(1, _CANDIDATES, 1 + len(NAMES)))
    first = write("CUSTOM", offsets, scores, _anchors(), shape=())
    body = write.graph.body
    body.tensors += [schema.TensorT() for _ in range(3)]
    operator = body.operators[-1]
    body.outputs = operator.outputs = list(range(first, first + 4))
    write.graph.model.operatorCodes[operator.opcodeIndex].customCode = "TFLite_Detection_PostProcess"
    settings = {"num_classes": len(NAMES), "max_detections": 5, "max_classes_per_detection": 1}
    limits = {"nms_score_threshold": 1e-8, "nms_iou_threshold": 0.2}
    scales = {"y_scale": 10.0, "x_scale": 8.0, "h_scale": 5.0, "w_scale": 4.0}
    operator.customOptions = list(flexbuffers.Dumps(settings | limits | scales))
    return encode_with(write.graph.model, metadata)


def yolo(*, in_pixels: bool = False) -> bytes:
    write, unit = _Detector(), np.float32(SIZE if in_pixels else 1)
    offsets, logits = write.branches(4, 0, 0.003, hidden=True), write.branches(len(NAMES), -3, 0.05, hidden=True)
    scaled = write("MUL", offsets, np.array([0.05], np.float32) * unit, shape=(1, _CANDIDATES, 4), options="Mul")
    boxes = write("ADD", scaled, _anchors()[:, [1, 0, 3, 2]].copy() * unit, shape=(1, _CANDIDATES, 4), options="Add")
    boxes = write("TRANSPOSE", boxes, np.array([0, 2, 1], np.int32), shape=(1, 4, _CANDIDATES))
    logits = write("TRANSPOSE", logits, np.array([0, 2, 1], np.int32), shape=(1, len(NAMES), _CANDIDATES))
    scores = write("LOGISTIC", logits, shape=(1, len(NAMES), _CANDIDATES))
    write("CONCATENATION", boxes, scores, shape=(1, 4 + len(NAMES), _CANDIDATES), options="Concatenation", axis=1)
    return encode(write.graph.model)


def yolov5(style: str = "export", *, classes: int = len(NAMES), objectness: float = 3, sees: Any = ()) -> bytes:
    """Return a file with two anchors in each cell. It already detects the colors in ``sees``.

    The style "export" is that of YOLOv5 7.0. In "by anchor", one sigmoid comes first, as up to 6.1. "pytorch" also has
    the transposes, the split and the boxes in pixels of a conversion from ONNX.
    """
    write, values, lists = _Detector(), 5 + classes, []

    def indices(*numbers: int) -> Any:
        return np.array(numbers, np.int32)

    for x, cells in zip(write.features, _GRIDS, strict=True):
        kernel = np.random.default_rng(cells).normal(0, 0.002, (2, values, 24))
        biases = np.tile([0, 0, 0, 0, objectness, *[-3] * classes], (2, 1)) + kernel[..., 0]
        kernel[:, 4:] += _BLIND_FILTER
        for color in sees:
            kernel[0, 5 + color, color::3] += 0.08
        weights = np.float32(kernel.reshape(-1, 1, 1, 24)), np.float32(biases.ravel())
        y = write("CONV_2D", x, *weights, shape=(1, cells, cells, 2 * values), options="Conv2D", strideW=1, strideH=1)
        shape = (1, cells**2, 2) if style == "export" else (1, 2, cells**2)
        if style == "pytorch":
            y = write("TRANSPOSE", y, indices(0, 3, 1, 2), shape=(1, 2 * values, cells, cells))
            y = write("RESHAPE", y, indices(1, 2, values, cells**2), shape=(1, 2, values, cells**2))
            y = write("TRANSPOSE", y, indices(0, 1, 3, 2), shape=(*shape, values))
        else:
            y = write("RESHAPE", y, indices(-1, cells**2, 2, values), shape=(1, cells**2, 2, values))
        if style == "by anchor":
            y = write("TRANSPOSE", y, indices(0, 2, 1, 3), shape=(*shape, values))
        if style != "export":
            y = write("LOGISTIC", y, shape=(*shape, values))
        if style == "pytorch":
            sizes = indices(4, 1 + classes)
            boxes = write("SPLIT_V", y, sizes, np.int32(3), shape=(*shape, 4), options="SplitV", numSplits=2)
            scores = write.state(*shape, 1 + classes)
            write.graph.body.tensors[scores].isVariable = False
            write.graph.body.operators[-1].outputs = [boxes, scores]
        else:
            parts = []
            for start, stop in ((0, 4), (4, values)):
                limits = indices(0, 0, 0, start), indices(0, 0, 0, stop), indices(1, 1, 1, 1)
                size = (*shape, stop - start)
                part = write("STRIDED_SLICE", y, *limits, shape=size, options="StridedSlice", beginMask=7, endMask=7)
                parts.append(write("LOGISTIC", part, shape=size) if style == "export" else part)
            boxes, scores = parts
        anchors = np.stack([cell_boxes((cells, cells)) * np.float32([1, 1, size, size]) for size in (1, 0.4)])[None]
        anchors = anchors.swapaxes(1, 2) if style == "export" else anchors
        unit = np.float32(SIZE if style == "pytorch" else 1)
        boxes = write("MUL", boxes, np.float32([0.02]) * unit, shape=(*shape, 4), options="Mul")
        boxes = write("ADD", boxes, np.ascontiguousarray(anchors - 0.01) * unit, shape=(*shape, 4), options="Add")
        y = write("CONCATENATION", boxes, scores, shape=(*shape, values), options="Concatenation", axis=-1)
        lists.append(write("RESHAPE", y, indices(-1, 2 * cells**2, values), shape=(1, 2 * cells**2, values)))
    write("CONCATENATION", *lists, shape=(1, 2 * _CANDIDATES, values), options="Concatenation", axis=1)
    return encode(write.graph.model)


def fomo(*, sees: Any = ()) -> bytes:
    """Return a file with 4 x 4 cells. It already detects the colors in ``sees``."""
    write = _Detector()
    kernel = np.random.default_rng(0).normal(0, 0.002, (1 + len(NAMES), 1, 1, 24)) + _BLIND_FILTER
    kernel[0] += 0.02
    for color in sees:
        kernel[1 + color, ..., color::3] += 0.08
    shape = (1, _GRIDS[0], _GRIDS[0], len(kernel))
    biases = np.float32([3, -0.1, 0, 0.1])
    y = write(
        "CONV_2D", write.features[0], np.float32(kernel), biases, shape=shape, options="Conv2D", strideW=1, strideH=1
    )
    write("SOFTMAX", y, shape=shape, options="Softmax", beta=1.0)
    return encode(write.graph.model)


def original(family: str) -> bytes:
    """Return a float file that takes pixels from 0 to 1, and finds nothing yet."""
    return {"ssd": ssd, "yolo": yolo, "yolov5": yolov5, "fomo": fomo}[family]()


@cache
def model(family: str = "ssd", *trained: str) -> BuiltModel:
    """Return the imported file. By default, red and blue learn."""
    return imported(original(family), class_names=NAMES, train_classes=trained or ("red", "blue"), input_range=(0, 1))


def squares(count: int, seed: int = 0) -> tuple[Any, Any]:
    """Return uint8 pictures with up to two squares each, and their targets."""
    rng = np.random.default_rng(seed)
    x, y = (
        rng.integers(0, 40, (count, SIZE, SIZE, 3), np.uint8),
        np.zeros((count, MAX_LABELED_BOXES_PER_PICTURE, 5), np.float32),
    )
    for picture, rows in zip(x, y, strict=True):
        for at, cell in enumerate(rng.choice(16, rng.integers(3), replace=False)):
            (row, column), color = divmod(cell, 4), rng.integers(len(NAMES))
            picture[8 * row : 8 * row + 8, 8 * column : 8 * column + 8, color] = 255
            rows[at] = color, (column + 0.5) / 4, (row + 0.5) / 4, 0.25, 0.25
    return x, y
