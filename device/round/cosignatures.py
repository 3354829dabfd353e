"""Track which plan the device's gateway has cosigned in each round."""

from __future__ import annotations

from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round.events import (
    CosignArrived,
)
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.envelope import Digest


class Cosignatures:
    """Cosignatures of the device's own gateway: an update is sealed only for the plan that the gateway cosigned.

    A cosignature may arrive before or after its plan, and any number of times. A gateway may cosign one plan per round:
    if it cosigns a second one, or gives a second key, the device makes no update in that round.
    """

    def __init__(self) -> None:
        # None marks a round whose cosignatures contradict each other.
        self._rounds: dict[int, CosignArrived | None] = {}

    def add(self, cosign: CosignArrived, *, current: int) -> bool:
        """Remember a verified cosignature; return False if it contradicts an earlier one of the same round.

        Args:
            cosign: the verified cosignature.
            current: number of the current round. Only this round and the round of ``cosign`` are remembered.
        """
        self._rounds = {round_: stored for round_, stored in self._rounds.items() if round_ in (current, cosign.round)}
        if cosign.round not in self._rounds:
            self._rounds[cosign.round] = cosign
            return True
        stored = self._rounds[cosign.round]
        if stored is not None and (stored.plan, stored.seal_key) == (cosign.plan, cosign.seal_key):
            return True
        self._rounds[cosign.round] = None
        return False

    def find(self, plan: SignedPlan, now: Milliseconds) -> CosignArrived | None:
        """Return the valid cosignature of a plan; None if there is none."""
        cosign = self._rounds.get(plan.plan.round)
        if cosign is None or cosign.plan != plan.hash or (cosign.expires and now > cosign.expires):
            return None
        return cosign

    def has_conflict(self, round_: int, plan_hash: Digest) -> bool:
        """Return whether the gateway cosigned another plan of the round, or more than one."""
        if round_ not in self._rounds:
            return False
        cosign = self._rounds[round_]
        return cosign is None or cosign.plan != plan_hash
