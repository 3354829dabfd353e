"""Rules of DP rounds: updates have a bounded norm, carry noise, omit exact metrics and cost privacy budget.

The guarantee holds for a maximum number of participations, with a minimum number of rounds between them. Only the
device can enforce these limits. Rules (docs/reference/protocol.md, "Privacy ledger"):

1. A participation is durably debited before its update is stored or sent. After a crash an update may be debited
   and never sent; no update is sent that was not debited.
2. A plan is debited only once, so that the device can compute its update again after a crash.
3. Only plans with differential privacy are debited. No plan, policy or restart ever lowers the spending.
4. If the policy has a floor, the cost of all participations in all tasks stays within its epsilon and delta,
   whatever the plans allow.
5. Rounds of a coordinator that the owners removed still count as participations, but not for the minimum separation.
   Otherwise a stolen key could keep devices out of DP rounds forever.
6. A ledger that is corrupt, missing or older than the device's record stops the device. The device never creates a new
   ledger automatically.

This module applies these rules to a plan; `fleetfed.device.storage.ledger` remembers the spending.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.device.modes.interface import PrivacyRules, QuantizedUpdate
from fleetfed.device.storage.ledger import MAX_TRACKED_COORDINATOR_KEYS, NO_SPENDING, PrivacySpending
from fleetfed.device.training.trainer import Trained
from fleetfed.shared.aggregate.meta import private_meta
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.privacy.clipping import clip_and_round, unrounded_norm
from fleetfed.shared.privacy.cost import add_costs, is_within_budget, participation_cost
from fleetfed.shared.privacy.counts import append_counts
from fleetfed.shared.privacy.mechanism import add_device_noise, check_privacy
from fleetfed.shared.round_scheme import Scheme
from fleetfed.shared.trust.policy import PrivacyFloor
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import DeclineReason, Plan
from fleetfed.shared.wire.privacy import Privacy

_NOISE_KEY_BYTES: Final = 32


class DifferentialPrivacy(PrivacyRules):
    """The rules of a DP round."""

    has_noise = True

    def __init__(self, plan: Plan, privacy: Privacy) -> None:
        self._plan = plan
        self._privacy = privacy
        self.trusts_coordinator = privacy.mechanism.trusts_coordinator

    def check(self) -> None:
        """Reject a plan whose settings cannot give the differential privacy that it promises."""
        # Reject this before any scoring, because a failure to score would be revealed without noise.
        analytics = self._plan.analytics
        if analytics is not None and (analytics.compare is not None or analytics.chance):
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, "a DP round cannot compare its model with the release")
        try:
            check_privacy(self._plan)
        except ValueError as error:
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, str(error)) from error

    def _bounds(self, floor: PrivacyFloor | None) -> tuple[int, int]:
        """Return the maximum participations and minimum separation in rounds that both plan and policy allow."""
        max_participations = self._privacy.max_participations
        min_separation = self._privacy.min_separation
        if floor is None:
            return max_participations, min_separation
        return min(max_participations, floor.max_participations), max(min_separation, floor.min_separation)

    def _cost_after(self, spending: PrivacySpending) -> tuple[float, ...]:
        return add_costs(spending.cost, participation_cost(self._privacy, self._plan.train.noised_coordinates))

    def rejection(
        self,
        spending: PrivacySpending,
        plan_hash: Digest,
        floor: PrivacyFloor | None,
        others: PrivacySpending = NO_SPENDING,
    ) -> tuple[DeclineReason, str] | None:
        """Reject a plan that would exceed the budget, or that comes too soon after the last DP round."""
        if plan_hash == spending.last_plan:
            return None
        max_participations, min_separation = self._bounds(floor)
        if spending.participations >= max_participations:
            return (
                DeclineReason.PRIVACY_BUDGET,
                f"the device has used {spending.participations} of {max_participations} participations",
            )
        rounds_since = self._plan.round - spending.last_round
        if spending.rounds and rounds_since < min_separation:
            return (
                DeclineReason.TOO_SOON,
                f"only {rounds_since} rounds have passed since round {spending.last_round}; "
                f"{min_separation} are required",
            )
        total = spending.plus(others)
        if floor is not None and total.participations >= floor.max_participations:
            used = f"{total.participations} of {floor.max_participations}"
            return DeclineReason.PRIVACY_BUDGET, f"the device has used {used} participations in all tasks"
        if floor is None or is_within_budget(self._cost_after(total), floor.max_epsilon, floor.max_delta):
            return None
        detail = f"another round would exceed the policy's epsilon {floor.max_epsilon:g}"
        return DeclineReason.PRIVACY_BUDGET, detail

    def allow(self, spending: PrivacySpending, floor: PrivacyFloor | None) -> PrivacySpending:
        """Return the spending with the maximum number of participations that plan and policy allow."""
        return replace(spending, most=self._bounds(floor)[0])

    def debit(
        self, spending: PrivacySpending, plan_hash: Digest, floor: PrivacyFloor | None, signer: bytes
    ) -> PrivacySpending:
        """Return the spending after this plan, which is debited once."""
        if plan_hash == spending.last_plan:
            return spending
        latest = sorted(spending.rounds.items(), key=lambda item: item[1])[1 - MAX_TRACKED_COORDINATOR_KEYS :]
        return PrivacySpending(
            participations=spending.participations + 1,
            rounds={**dict(latest), signer.hex(): self._plan.round},
            last_plan=bytes(plan_hash),
            most=self._bounds(floor)[0],
            cost=self._cost_after(spending),
        )

    def quantize(self, trained: Trained, scheme: Scheme, *, rng: np.random.Generator) -> QuantizedUpdate:
        """Bound the norm of the update, add the device's share of the noise, and omit all reports but the counts."""
        ring = scheme.ring
        grid = scheme.grid
        vector = scheme.sketch(trained.delta)
        was_clipped = False
        if (query := self._plan.counts) is not None:
            norm = unrounded_norm(self._privacy.clip, grid.dimension) * grid.clips[0] / grid.limit
            vector, was_clipped = append_counts(vector, query, trained.counts, norm=norm)
        clipped = clip_and_round(vector, grid, clip=self._privacy.clip, rng=rng)
        was_clipped |= clipped.was_clipped
        # The key comes from the operating system and not from ``rng``: anyone who guessed it could remove the noise.
        values = add_device_noise(clipped.values, self._privacy, os.urandom(_NOISE_KEY_BYTES))
        return QuantizedUpdate(
            values=values,
            meta=private_meta(),
            limit=ring.own_limit,
            weight=1,
            clipped=float(was_clipped),
        )
