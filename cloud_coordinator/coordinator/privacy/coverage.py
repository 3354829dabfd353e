"""Track which rounds the privacy guarantee covers. Pure.

Only the rounds that are known to have had noise are counted. Round numbers have no gaps, so the number of other rounds
follows from the latest round number, even if their records were pruned or lost.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from fleetfed.shared.control.replies import PrivacyStatement
from fleetfed.shared.wire.fields import Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage:
    """The rounds with noise, and whether the next round needs it too.

    Attributes:
        noisy_rounds: The number of rounds that are known to have had noise.
        counted_until: The number of the last round that ``noisy_rounds`` takes into account.
        requires_noise: Whether a DP round was charged since an operator last turned DP off.
        charged: The statement about the charged rounds alone. It is stored because computing it needs a slow import.
    """

    noisy_rounds: Count = 0
    counted_until: Count = 0
    requires_noise: bool = False
    charged: PrivacyStatement | None = None

    def with_noisy_round(self, number: int) -> Coverage:
        """Count the round with this number, unless a manifest has already counted it."""
        if number <= self.counted_until:
            return self
        return replace(self, noisy_rounds=self.noisy_rounds + 1, counted_until=number)

    def with_signed_count(self, noisy_rounds: int, *, until: int) -> Coverage:
        """Adopt a manifest's count of the rounds with noise up to the round ``until``, if it is higher."""
        if self.counted_until > until:
            # The plan of a later DP round arrived first. The manifest does not count that round, so add it.
            noisy_rounds += 1
        if noisy_rounds <= self.noisy_rounds:
            return self
        counted_until = max(self.counted_until, until)
        return replace(self, noisy_rounds=noisy_rounds, counted_until=counted_until, requires_noise=True)

    def statement(self, last_round: int) -> PrivacyStatement | None:
        """Return the statement about all rounds up to ``last_round``, or None if no DP round was charged."""
        if self.charged is None:
            return None
        uncovered = max(last_round, self.counted_until) - self.noisy_rounds
        epsilon = None if uncovered else self.charged.epsilon_spent
        return replace(self.charged, epsilon=epsilon, rounds=self.noisy_rounds, rounds_without_privacy=uncovered)
