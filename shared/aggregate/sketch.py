"""A count sketch with one row: a random linear map from a tensor's values to fewer slots.

Value ``i`` is multiplied by a random sign ``s[i]`` and added to slot ``h(i)``. The map is linear, so the sum of
sketches is the sketch of the sum, with or without masks. ``s[i] * slots[h(i)]`` is an unbiased estimate of value ``i``.
Its error is the signed sum of the other values in that slot, and it averages out over rounds, because each round has a
new seed.

Sources: Charikar, Chen and Farach-Colton 2002, "Finding Frequent Items in Data Streams"; Weinberger et al. 2009,
"Feature Hashing for Large Scale Multitask Learning"; Rothchild et al. 2020, "FetchSGD".
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import numpy as np
from numpy.typing import NDArray

N = TypeVar("N", bound=np.number[Any])

_CHUNK_VALUES: Final = 1 << 14
"""Bounds the scratch memory on a device."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CountSketch:
    """The sketch of one tensor.

    The tensor is written in rows of ``slots`` values. Each row is rotated by a random offset, and the rows are added.
    So all slots get the same number of values, give or take one. With as many slots as values, the map is the identity.

    Attributes:
        seed: the SHA-256 of the model file that the round starts from.
        tensor: the index of the tensor in the model card.
        size: the number of values in the tensor.
        slots: the number of slots, 1 to ``size``.
    """

    seed: bytes
    tensor: int
    size: int
    slots: int

    def __post_init__(self) -> None:
        if not 1 <= self.slots <= self.size:
            raise ValueError(f"tensor {self.tensor} needs between 1 and {self.size} slots, not {self.slots}")

    def apply(self, values: NDArray[N]) -> NDArray[N]:
        """Return the sketch of values of shape (size,): shape (slots,), in their dtype. It keeps the expected norm."""
        if self.slots == self.size:
            return values
        sketch = np.zeros(self.slots, values.dtype)
        # The caller rejects a result that is not finite, with a better message than NumPy's warning.
        with np.errstate(over="ignore", invalid="ignore"):
            for span, signs, slots in self._hashes():
                np.add.at(sketch, slots, values[span] * signs)
        return sketch

    def lift(self, sketch: NDArray[N]) -> NDArray[N]:
        """Return the unbiased estimate of the values from a sketch of shape (slots,): shape (size,), in its dtype."""
        if self.slots == self.size:
            return sketch
        values = np.empty(self.size, sketch.dtype)
        for span, signs, slots in self._hashes():
            values[span] = sketch[slots] * signs
        return values

    def unlift(self, values: NDArray[N]) -> NDArray[N] | None:
        """Return the sketch whose `lift` equals values of shape (size,), or None if there is none."""
        if self.slots == self.size:
            return values
        sketch = np.empty(self.slots, values.dtype)
        for span, signs, slots in self._hashes():
            sketch[slots] = values[span] * signs
        return sketch if np.array_equal(self.lift(sketch), values) else None

    def _hashes(self) -> Iterator[tuple[slice, NDArray[np.int8], NDArray[np.intp]]]:
        """Yield consecutive spans of the tensor, with the sign and the slot of each value."""
        rows = -(-self.size // self.slots)
        label = b"ff-sketch" + self.seed + self.tensor.to_bytes(4, "little")
        stream = hashlib.shake_128(label).digest(4 * rows + -(-self.size // 8))
        offsets = (np.frombuffer(stream, dtype="<u4", count=rows) % self.slots).astype(np.intp)
        bits = np.frombuffer(stream, dtype=np.uint8, offset=4 * rows)
        for start in range(0, self.size, _CHUNK_VALUES):
            index = np.arange(start, min(start + _CHUNK_VALUES, self.size))
            negative = np.unpackbits(bits[start // 8 :][: _CHUNK_VALUES // 8], count=index.size, bitorder="little")
            slots = (index + offsets[index // self.slots]) % self.slots
            yield slice(start, start + index.size), 1 - 2 * negative.astype(np.int8), slots
