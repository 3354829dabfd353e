"""Keep the open round in memory: its plan, its secret and its running sum."""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import dataclass, field

from fleetfed.cloud_coordinator.coordinator.machine.round_state import Exchange, Round
from fleetfed.cloud_coordinator.coordinator.modes.base import RoundUpdates
from fleetfed.cloud_coordinator.coordinator.modes.select import Modes
from fleetfed.cloud_coordinator.coordinator.publishing.retained import PLAN_QUARANTINE_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, decode_stored_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.shared.aggregate.accumulator import PartialSum
from fleetfed.shared.errors import CorruptStateError, RemoteProtocolError
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.quarantine import quarantined_by

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class ActiveRound:
    """The round that was opened last.

    Attributes:
        config: The configuration of that round.
        updates: Checks and decodes the round's updates. It is None before the first round.
        sum: The round's running sum. It is None once the round is over.
    """

    store: CoordinatorStore
    modes: Modes
    config: RoundConfig
    updates: RoundUpdates | None = field(default=None, init=False)
    sum: RoundSum | None = field(default=None, init=False)

    def enter(
        self, plan: Plan, plan_hash: Digest, record: RoundRecord, secret: SealSecret | None, config: RoundConfig
    ) -> Round:
        """Make a round the active one, and return its state for the state machine."""
        try:
            quarantined = quarantined_by(plan, self.store.document(PLAN_QUARANTINE_DOCUMENT) or b"")
        except RemoteProtocolError as error:
            raise CorruptStateError(f"round {plan.round} is open but cannot be resumed: {error}") from error
        self.updates = self.modes.updates(plan, plan_hash, secret)
        self.updates.quarantined = quarantined
        self.config = config
        self.sum = RoundSum(self.updates.ring, capacity=plan.quorum.cohort_cap, robust=plan.robust)
        return Round(
            number=plan.round,
            plan=plan_hash,
            opened=plan.opened,
            expires=plan.expires,
            minimum=plan.quorum.minimum,
            cohort_cap=plan.quorum.cohort_cap,
            awaited=record.awaited,
            rules=self.updates.site_rules,
            trains=plan.trains,
        )

    def restore(self, record: RoundRecord, config: RoundConfig) -> Round:
        """Restore an open round that has these settings, and return its state for the machine.

        Raises:
            StorageError: The stored round is corrupt.
        """
        plan, header = decode_stored_message(record.plan, Plan)
        stored = self.store.seal(record.number)
        try:
            secret = None if stored is None else SealSecret.from_bytes(stored)
        except RemoteProtocolError as error:
            raise CorruptStateError(f"round {record.number} is open but cannot be resumed: {error}") from error
        round_ = self.enter(plan, header.hash, record, secret, config)
        assert self.updates is not None
        if secret is None and self.updates.keeps_secret:
            raise CorruptStateError(f"round {record.number} is open, but its private decryption key is missing")
        for exchange in self.store.exchanges(record.number):
            round_.exchanges[exchange.gateway] = Exchange(
                proposal=Digest(exchange.proposal_header),
                sites=Counter(member.site for member in exchange.members),
                commit=Digest(exchange.commit_header),
                reveal=None if exchange.reveal_header is None else Digest(exchange.reveal_header),
                contributors=len(exchange.contributors),
            )
            round_.gateway_by_device |= {member.device: exchange.gateway for member in exchange.members}
            round_.seeds |= self.updates.restore_seeds(exchange)
            if exchange.contributors:
                try:
                    part = self.updates.stored_sum(self.store.words(record.number, exchange.gateway), exchange)
                except RemoteProtocolError as error:
                    raise CorruptStateError(
                        f"the stored partial sum from {exchange.gateway} is corrupt: {error}"
                    ) from error
                self.add(exchange.gateway, part)
        _log.info("round %d: resumed with %d committed devices", record.number, round_.committed)
        return round_

    def add(self, gateway: str, part: PartialSum) -> None:
        """Add a gateway's checked sum to the running sum."""
        assert self.sum is not None
        self.sum.add(gateway, part)

    def closed(self) -> ClosedRound:
        """Return everything that the round has collected."""
        assert self.updates is not None
        assert self.sum is not None
        record = self.store.round(self.updates.plan.round)
        assert record is not None
        exchanges = self.store.exchanges(record.number)
        return ClosedRound(config=self.config, updates=self.updates, record=record, exchanges=exchanges, sum=self.sum)

    def close(self) -> None:
        """Forget the secret and the sum of a round that is over."""
        assert self.updates is not None
        self.updates.close()
        self.sum = None
