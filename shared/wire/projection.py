"""A plan's projection, which reduces each large tensor of an update to a few numbers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.fields import Bytes16, Positive


@dataclass(frozen=True, slots=True, kw_only=True)
class Factor:
    """The training subspace for one tensor.

    Attributes:
        tensor: its index in the card.
        rows: of the matrix that its values are written into, row by row; a divisor of their number.
        rank: numbers that travel of each column, fewer than its rows.
    """

    tensor: Annotated[int, Range(0, limits.MAX_TENSORS - 1)]
    rows: Annotated[int, Range(2, limits.MAX_ROWS)]
    rank: Annotated[int, Range(1, limits.MAX_ROWS)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Projection:
    """The subspaces in which devices train. Tensors without a factor are sent in full.

    Attributes:
        seed: of the bases, which everybody draws alike.
        factors: by tensor, growing.
        sizes: numbers of each tensor that travel.
    """

    seed: Bytes16
    factors: Annotated[tuple[Factor, ...], Length(1, limits.MAX_TENSORS)]
    sizes: Annotated[tuple[Positive, ...], Length(1, limits.MAX_TENSORS)]

    @property
    def dimension(self) -> int:
        """The total number of values that are sent."""
        return sum(self.sizes)
