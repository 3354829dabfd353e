"""Count and rank the integers of several sorted lists, by binary search instead of merging them. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence


class SortedLists:
    """A view of several sorted lists of integers as one sorted list. The lists are not copied."""

    def __init__(self) -> None:
        self._lists: list[tuple[Sequence[int], int]] = []

    def __len__(self) -> int:
        return sum(len(values) for values, _ in self._lists)

    def add(self, values: Sequence[int], *, shift: int = 0) -> None:
        """Include the sorted ``values``, each increased by ``shift``."""
        if values:
            self._lists.append((values, shift))

    def count_up_to(self, limit: float) -> int:
        """Return how many values are at most ``limit``."""
        return sum(bisect_right(values, limit - shift) for values, shift in self._lists)

    def at(self, position: int) -> int:
        """Return the value that one sorted list of all values would have at ``position``."""
        low = min(values[0] + shift for values, shift in self._lists)
        high = max(values[-1] + shift for values, shift in self._lists)
        while low < high:
            middle = (low + high) // 2
            if self.count_up_to(middle) > position:
                high = middle
            else:
                low = middle + 1
        return low
