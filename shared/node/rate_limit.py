"""Rate limits for many senders. No I/O: time is an argument."""

from __future__ import annotations

from typing import Final

_MAX_SENDERS: Final = 10_000
"""Beyond this number, the sender that has been quiet for longest is forgotten."""


class RateLimiter:
    """One leaky bucket per sender: ``burst`` at once, and ``rate`` per second in the long run.

    >>> limiter = RateLimiter(rate=10, burst=20)
    >>> [limiter.spend("d-07", now=0.0, cost=10) for _ in range(3)], limiter.allows("d-07", now=0.5)
    ([0.0, 0.0, 1.0], False)
    """

    def __init__(self, *, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = burst
        self._levels: dict[str, tuple[float, float]] = {}

    def __len__(self) -> int:
        return len(self._levels)

    def spend(self, sender: str, *, now: float, cost: float = 1.0) -> float:
        """Charge ``cost`` to ``sender``; return the seconds until it is within its limit again, or 0."""
        level = self._level(sender, now) + cost
        # The sender moves to the end, so that the first one is the one that was quiet for longest.
        self._levels.pop(sender, None)
        self._levels[sender] = level, now
        if len(self._levels) > _MAX_SENDERS:
            del self._levels[next(iter(self._levels))]
        return max(0.0, (level - self._burst) / self._rate)

    def allows(self, sender: str, *, now: float, cost: float = 1.0) -> bool:
        """Return whether ``sender`` is within its limit, and charge it if so. A rejected call is not charged."""
        level = self._level(sender, now)
        if level > self._burst:
            # Move the sender to the end, so that it is not evicted. Store `now`, so that the bucket keeps draining
            # after the clock was set back.
            del self._levels[sender]
            self._levels[sender] = level, now
            return False
        self.spend(sender, now=now, cost=cost)
        return True

    def _level(self, sender: str, now: float) -> float:
        level, updated_at = self._levels.get(sender, (0.0, now))
        return max(0.0, level - max(0.0, now - updated_at) * self._rate)
