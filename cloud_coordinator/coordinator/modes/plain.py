"""Check and decode the updates of a plain round."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import ProposalVerified, RevealVerified
from fleetfed.cloud_coordinator.coordinator.modes.base import RoundUpdates
from fleetfed.cloud_coordinator.coordinator.modes.headers import PlainHeaderRules
from fleetfed.cloud_coordinator.coordinator.storage.store import decode_stored_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.shared.aggregate.accumulator import PartialSum, decode_words, max_words_body
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import Proposal, Reveal

_MIN_THREADED_DECODE_BYTES: Final = 256 * limits.KIB


class PlainUpdates(RoundUpdates):
    """The updates of one plain round."""

    site_rules = None

    @property
    def keeps_secret(self) -> bool:
        """Whether the round has noise, which is derived from the secret."""
        return self.plan.privacy is not None

    @property
    def hides_sizes(self) -> bool:
        """Whether this is a DP round. The compressed sizes reveal data that its budget does not cover."""
        return self.plan.privacy is not None

    def header_rules(self) -> PlainHeaderRules:
        """Return the rules for the headers of unmasked updates."""
        return PlainHeaderRules(plan=self.plan, hash=self.hash, layout=self.ring.layout, quarantined=self.quarantined)

    def on_commit(self, proposal: ProposalVerified) -> None:
        """Keep nothing."""
        del proposal

    def max_reveal(self, gateway: str) -> int:
        """Return the worst-case size: a full cohort's sum that is incompressible."""
        del gateway
        cohort_cap = self.plan.quorum.cohort_cap
        return limits.max_reveal(max_words_body(self.ring, cohort_cap), cohort_cap)

    async def on_reveal(self, event: RevealVerified, reveal: Reveal) -> RevealVerified:
        """Decode the sum, and check every value."""
        if reveal.reason is not None:
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, "a gateway cannot reject a commit in a plain round")
        if len(reveal.words) < _MIN_THREADED_DECODE_BYTES:
            partial = decode_words(reveal.words, self.ring, count=reveal.count)
        else:
            partial = await asyncio.to_thread(decode_words, reveal.words, self.ring, count=reveal.count)
        return replace(event, stored=reveal.words, sum=partial)

    def stored_sum(self, words: bytes, exchange: ExchangeRecord) -> PartialSum:
        """Decode the sum as the gateway sent it."""
        return decode_words(words, self.ring, count=len(exchange.contributors))

    def restore_seeds(self, exchange: ExchangeRecord) -> set[bytes]:
        """Return no seeds."""
        del exchange
        return set()

    def votes(self, sums: RoundSum) -> None:
        """Return None, because the gateways checked each device's reports."""

    def outliers(self, exchanges: Sequence[ExchangeRecord]) -> dict[str, tuple[float, str]]:
        """Return the outliers that the gateways reported in their proposals."""
        committed = {member.device for exchange in exchanges for member in exchange.members}
        return {
            name: (score, exchange.gateway)
            for exchange in exchanges
            for name, score in decode_stored_message(exchange.proposal, Proposal)[0].outliers.items()
            # Ignore committed devices, because a gateway can accuse any device, even another gateway's.
            if name not in committed
        }
