"""The tensors of an ordinary .tflite, as views of the file's bytes. This needs no TFLite schema or runtime."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.flatbuffer import Table, view

# The numbers of fields and of types in TFLite's schema.fbs, which never change.
_MODEL_SUBGRAPHS_FIELD: Final = 2
_MODEL_BUFFERS_FIELD: Final = 4
_SUBGRAPH_TENSORS_FIELD: Final = 0
_TENSOR_SHAPE_FIELD: Final = 0
_TENSOR_TYPE_FIELD: Final = 1
_TENSOR_BUFFER_FIELD: Final = 2
_TENSOR_QUANTIZATION_FIELD: Final = 4
_QUANTIZATION_SCALE_FIELD: Final = 2
_QUANTIZATION_ZERO_FIELD: Final = 3
_QUANTIZATION_AXIS_FIELD: Final = 6
_BUFFER_DATA_FIELD: Final = 0
_BUFFER_OFFSET_FIELD: Final = 1
_BUFFER_SIZE_FIELD: Final = 2
_WEIGHT_TYPES: Final = {0: "<f4", 1: "<f2", 2: "<i4", 3: "u1", 4: "<i8", 7: "<i2", 9: "i1"}
_MAX_AXES: Final = 8
_MAX_SEARCHED_SUBGRAPHS: Final = 1024
"""Without a limit, a hostile file could list millions of empty subgraphs, to be searched for each weight."""


@dataclass(frozen=True, slots=True)
class Grid:
    """The quantization of a tensor: ``real = (stored - zero) * scale``. Both arrays broadcast against the tensor."""

    scale: NDArray[np.float32]
    zero: NDArray[np.int64]


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredTensor:
    """One tensor of the file.

    Attributes:
        name: its name, for messages.
        shape: its shape for one call of the model.
        dtype: its type; ``object`` for one that cannot be read, such as strings or int4.
        raw: the stored values of a constant, as a view of the file; None for other tensors.
        grid: its quantization, or None.
        is_unshared: whether it is a constant that shares neither its bytes nor its scales with another tensor.
        is_resizable: whether an application chooses the length of an axis other than the first.
        is_sparse: whether the file omits this constant's zeros. ``raw`` is then a copy that has them.
    """

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any] = field(default_factory=lambda: np.dtype(np.float32))
    raw: NDArray[Any] | None = None
    grid: Grid | None = None
    is_unshared: bool = False
    is_resizable: bool = False
    is_sparse: bool = False

    @property
    def is_real(self) -> bool:
        """Whether it holds real numbers, and not indices or truth values."""
        return self.dtype.kind == "f" or self.grid is not None

    @property
    def limits(self) -> tuple[float, float]:
        """The smallest and the largest real value that it can hold."""
        if self.grid is None:
            return -np.inf, np.inf
        integers = np.iinfo(self.dtype)
        low, high = ((end - self.grid.zero) * self.grid.scale for end in (integers.min, integers.max))
        return float(low.min()), float(high.max())

    def values(self) -> NDArray[Any]:
        """Return the values of a constant, as float32 if they are float or quantized."""
        assert self.raw is not None
        if self.grid is not None:
            return np.asarray((self.raw - self.grid.zero) * self.grid.scale, np.float32)
        return self.raw.astype(np.float32) if self.is_real else self.raw


def make_grid(scale: NDArray[np.float32], zero: NDArray[np.int64], axis: int, shape: tuple[int, ...]) -> Grid | None:
    """Return the quantization of a tensor with this shape from the file's vectors, or None if it has none.

    Raises:
        ValueError: the scales are invalid, or do not fit the shape.
    """
    # Some converters write a scale of 0 for a tensor that is not quantized.
    if not scale.any():
        return None
    sizes = [1] * len(shape)
    if len(scale) > 1:
        # Old converters give a bias the quantization axis of its kernel, which may be out of range for the bias.
        axis = min(axis, len(shape) - 1)
        if axis < 0:
            raise ValueError("the quantization scales belong to no axis")
        sizes[axis] = shape[axis]
    if not (np.isfinite(scale) & (scale >= 0)).all():
        raise ValueError("a quantization scale is negative or not finite")
    return Grid(scale.reshape(sizes), np.resize(zero, sizes))


def read_weight(file: bytearray, number: int) -> StoredTensor:
    """Return a constant. Its values and scales are writable views of the file.

    Args:
        file: an ordinary .tflite.
        number: the tensor's index, which continues from the main subgraph through the later ones.

    Raises:
        ValueError: the file is corrupt, or the tensor is not a constant of real numbers.
    """
    model = Table.root(file, b"TFL3")
    tensor = _find_tensor(model, number)
    content = _content(model.entry(_MODEL_BUFFERS_FIELD, tensor.integer(_TENSOR_BUFFER_FIELD, "<u4")))
    dtype = _WEIGHT_TYPES.get(tensor.integer(_TENSOR_TYPE_FIELD, "i1"))
    shape = tensor.vector(_TENSOR_SHAPE_FIELD, "<i4")
    if dtype is None or not content.size or len(shape) > _MAX_AXES:
        raise ValueError(f"tensor {number} is not a weight")
    raw = content.view(dtype).reshape(shape.tolist())
    grid = None
    quantization = tensor.table(_TENSOR_QUANTIZATION_FIELD)
    if quantization is not None and raw.dtype.kind != "f":
        scale = quantization.vector(_QUANTIZATION_SCALE_FIELD, "<f4")
        zero = quantization.vector(_QUANTIZATION_ZERO_FIELD, "<i8")
        grid = make_grid(scale, zero, quantization.integer(_QUANTIZATION_AXIS_FIELD, "<i4"), raw.shape)
    stored = StoredTensor(name=str(number), shape=raw.shape, dtype=raw.dtype, raw=raw, grid=grid)
    if not stored.is_real:
        raise ValueError(f"tensor {number} holds indices, not weights")
    return stored


def _find_tensor(model: Table, number: int) -> Table:
    first = 0
    for index in range(min(len(model.vector(_MODEL_SUBGRAPHS_FIELD, "<u4")), _MAX_SEARCHED_SUBGRAPHS)):
        subgraph = model.entry(_MODEL_SUBGRAPHS_FIELD, index)
        count = len(subgraph.vector(_SUBGRAPH_TENSORS_FIELD, "<u4"))
        if number < first + count:
            return subgraph.entry(_SUBGRAPH_TENSORS_FIELD, number - first)
        first += count
    raise ValueError(f"it has no tensor {number}")


def _content(buffer: Table) -> NDArray[Any]:
    offset = buffer.integer(_BUFFER_OFFSET_FIELD, "<u8")
    # A converter may store buffers after the FlatBuffer.
    if offset > 1:
        return view(buffer.data, offset, "u1", buffer.integer(_BUFFER_SIZE_FIELD, "<u8"))
    return buffer.vector(_BUFFER_DATA_FIELD, "u1")
