"""Decide when a member without a gateway asks the hub where its gateway is. No I/O."""

from __future__ import annotations

import random
from typing import Final

from fleetfed.shared.clock import Milliseconds

FIRST_QUESTION_MS: Final = 60_000
_FIRST_QUESTION_JITTER_MS: Final = 10_000
_MAX_PAUSE_MS: Final = 3_600_000


class GatewaySearch:
    """The schedule of one member's questions.

    The first follows a minute without a gateway. A pause is then at most half as long as the outage has been, so a
    prompt replacement is found promptly, and a long outage costs little traffic.

    Args:
        rng: Spreads the questions of a site's members over time.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng or random.Random()  # noqa: S311 - it spreads load, nothing secret
        self._lost_at: Milliseconds | None = None
        self._next_question_at = 0.0

    def is_due(self, *, has_gateway: bool, now: Milliseconds) -> bool:
        """Return True once for each question. Call this every few seconds, with a monotonic clock."""
        if has_gateway:
            self._lost_at = None
            return False
        if self._lost_at is None:
            self._lost_at = now
            self._next_question_at = now + FIRST_QUESTION_MS + self._rng.uniform(0, _FIRST_QUESTION_JITTER_MS)
        if now < self._next_question_at:
            return False
        longest_pause = min(max((now - self._lost_at) / 2, FIRST_QUESTION_MS), _MAX_PAUSE_MS)
        self._next_question_at = now + self._rng.uniform(longest_pause / 2, longest_pause)
        return True
