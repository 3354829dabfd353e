"""A verified request for masks, and the sums that answer it."""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.shared.secure.prg import sum_masks
from fleetfed.shared.wire.envelope import Digest


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """The facts of a verified request that decide whether it may be answered.

    Attributes:
        request_hash: Hash of the request's body; a repeated request has the same hash.
        round, plan: Round number, and header hash of the plan.
        gateway: Id of the gateway whose committed set it is.
        key: The helper's public key that the plan names.
        devices: Ids of the devices in the set.
    """

    request_hash: Digest
    round: int
    plan: Digest
    gateway: str
    key: bytes
    devices: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedRequest:
    """A fully verified request.

    Attributes:
        claim: The claim that the request makes.
        commit: Header hash of the commit.
        sums: The keys of the masks in each sum, in the order of the answer.
        n_words: Number of words in a sum.
    """

    claim: Claim
    commit: Digest
    sums: tuple[tuple[bytes, ...], ...]
    n_words: int

    def add_up(self) -> tuple[bytes, ...]:
        """Return the sums of masks, encoded for sending."""
        return sum_masks(self.sums, self.n_words)
