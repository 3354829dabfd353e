"""The interface of a mode. Methods that protect updates are abstract, so that no mode can omit one by accident."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import (
    MessageReference,
    ProposalVerified,
    RevealVerified,
)
from fleetfed.cloud_coordinator.coordinator.machine.round_state import SiteRules
from fleetfed.cloud_coordinator.coordinator.modes.headers import HeaderRules, leave_out, verify_proposal
from fleetfed.cloud_coordinator.coordinator.privacy.noising import PrivateSums
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.cloud_coordinator.coordinator.training.step import ExactSums, SumReader
from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.cloud_coordinator.coordinator.workers import Workers
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import Digest, SignedHeader
from fleetfed.shared.wire.messages import Plan, Reveal

_PROPOSAL_VERIFY_SECONDS_PER_BYTE: Final = 0.7e-6
"""The estimated processor time to verify a proposal."""


class RoundUpdates(ABC):
    """The updates of one round, from their headers to their sum.

    Args:
        plan: The signed plan.
        plan_hash: The plan's header hash, which identifies the round.
        ring: The integer arithmetic in which updates are summed.
        secret: The secret of the round, or None once the round is over.
        workers: The workers of the round.
    """

    def __init__(
        self, plan: Plan, plan_hash: Digest, ring: Ring, secret: SealSecret | None, *, workers: Workers
    ) -> None:
        self.plan = plan
        self.hash = plan_hash
        self.ring = ring
        self.quarantined: frozenset[str] = frozenset()
        """The devices on the plan's quarantine list."""
        self.secret = secret
        self.workers = workers

    @property
    @abstractmethod
    def keeps_secret(self) -> bool:
        """Whether a restart needs the round's secret."""

    @property
    @abstractmethod
    def hides_sizes(self) -> bool:
        """Whether the sizes of the updates must not be stored."""

    @property
    @abstractmethod
    def site_rules(self) -> SiteRules | None:
        """The rules for the members of each site, or None."""

    @abstractmethod
    def header_rules(self) -> HeaderRules:
        """Return the rules for the headers of updates."""

    async def on_proposal(
        self,
        message: MessageReference,
        header: SignedHeader,
        body: memoryview,
        *,
        verifier: Verifier,
        now: Milliseconds,
    ) -> ProposalVerified:
        """Let a worker verify a proposal.

        Raises:
            RemoteProtocolError: It is rejected, and nothing has changed.
        """
        signed = header.encode() + body
        snapshot = verifier.snapshot()
        task = partial(verify_proposal, signed, message, current=self.header_rules(), verifier=snapshot, now=now)
        proposal = await self.workers.run(task, seconds=header.fields.raw_size * _PROPOSAL_VERIFY_SECONDS_PER_BYTE)
        # Commands may have run in the meantime, so check the authorities and the revocations again.
        if snapshot.authorities != verifier.authorities:
            raise RemoteProtocolError(
                RejectReason.OVERLOADED, "the authorities changed while the proposal was verified"
            )
        proposal = leave_out(proposal, RejectReason.REVOKED, lambda member: verifier.is_revoked(member.serial))
        return replace(proposal, signed=signed)

    @abstractmethod
    def on_commit(self, proposal: ProposalVerified) -> None:
        """Keep the parts of a committed proposal that are needed to process its reveal."""

    @abstractmethod
    def max_reveal(self, gateway: str) -> int:
        """Return the largest allowed size of a gateway's reveal in bytes.

        Raises:
            RemoteProtocolError: `NOT_PROPOSED`: no reveal is due.
        """

    @abstractmethod
    async def on_reveal(self, event: RevealVerified, reveal: Reveal) -> RevealVerified:
        """Check the sum of a reveal that answers its commit, and return the event with that sum.

        Raises:
            RemoteProtocolError: It is rejected, and nothing has changed.
        """

    @abstractmethod
    def stored_sum(self, words: bytes, exchange: ExchangeRecord) -> PartialSum:
        """Decode a stored partial sum.

        Raises:
            RemoteProtocolError: It is corrupt.
        """

    @abstractmethod
    def restore_seeds(self, exchange: ExchangeRecord) -> set[bytes]:
        """Return the hashes of the committed updates' mask seeds."""

    @abstractmethod
    def votes(self, sums: RoundSum) -> tuple[MetaSum, ...] | None:
        """Return each masked sum's reports, which one device can falsify. Return None if gateways checked updates."""

    @abstractmethod
    def outliers(self, exchanges: Sequence[ExchangeRecord]) -> dict[str, tuple[float, str]]:
        """Return the devices that gateways left out as outliers, each with its score and its gateway."""

    def reader(self, sums: RoundSum, exchanges: Sequence[ExchangeRecord]) -> SumReader:
        """Return the reader of the round's sum, which adds the noise in a DP round."""
        secret = self.secret.encode() if self.secret else b""
        sites = {(exchange.gateway, member.site) for exchange in exchanges for member in exchange.contributors}
        return sum_reader(self.plan, self.hash, secret, self.votes(sums) or (), sites=len(sites))

    def close(self) -> None:
        """Discard the round's secret and any work in progress, because the round is over."""
        self.secret = None
        self.workers.close()


def sum_reader(plan: Plan, plan_hash: Digest, secret: bytes, votes: Sequence[MetaSum] = (), *, sites: int) -> SumReader:
    """Return the reader of a sum over ``sites`` sites. In a DP round, it adds noise that is derived from ``secret``."""
    if plan.privacy is None:
        return ExactSums(votes)
    assert secret
    return PrivateSums(secret, plan_hash, sites=sites)
