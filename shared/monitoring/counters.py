"""Counters with a bounded number of labels."""

from __future__ import annotations

import threading
from typing import Final

_OVERFLOW_LABEL: Final = "other"


class Counters:
    """Thread-safe counts by label. Once there are ``bound`` labels, further ones are counted together as ``other``.

    >>> counters = Counters(bound=2)
    >>> for label in ("late", "late", "revoked", "expired"):
    ...     counters.add(label)
    >>> counters.snapshot()
    {'late': 2, 'other': 1, 'revoked': 1}
    """

    def __init__(self, *, bound: int = 64) -> None:
        self._bound = bound
        self._lock = threading.Lock()
        self._counts: dict[str, int] = {}

    def add(self, label: str, count: int = 1) -> None:
        """Count ``label``."""
        with self._lock:
            if label not in self._counts and len(self._counts) >= self._bound:
                label = _OVERFLOW_LABEL
            self._counts[label] = self._counts.get(label, 0) + count

    def snapshot(self) -> dict[str, int]:
        """Return the counts so far, sorted by label."""
        with self._lock:
            return dict(sorted(self._counts.items()))
