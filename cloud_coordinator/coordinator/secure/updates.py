"""Process secure aggregation rounds: unmask each gateway's sum, with the helper's masks if needed, and check it.

Nothing here is durable. A gateway repeats its reveal until it gets a receipt, which it gets once the unmasked sums are
stored. So after a crash the same reveal arrives again, and the helper repeats its answer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, TypeVar

from fleetfed.cloud_coordinator.coordinator.config import RoundConfig
from fleetfed.cloud_coordinator.coordinator.counters import CoordinatorCounters
from fleetfed.cloud_coordinator.coordinator.gateway_messages import (
    MessageReference,
    ProposalVerified,
    RevealResult,
    RevealVerified,
)
from fleetfed.cloud_coordinator.coordinator.plain_updates import PlainUpdates
from fleetfed.cloud_coordinator.coordinator.round_state import SiteRules
from fleetfed.cloud_coordinator.coordinator.secure.helper import Helpers
from fleetfed.cloud_coordinator.coordinator.secure.seeds import MaskedHeaderRules
from fleetfed.cloud_coordinator.coordinator.secure.unmask import (
    RevealedSum,
    decode_parts,
    encode_parts,
    judge,
    max_reveal_bytes,
    nonces_of,
    read_sums,
    subtract_masks,
    sums_due,
)
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, own_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.cloud_coordinator.coordinator.workers import Workers
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.secure.prg import sum_masks
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.wire.envelope import Digest, MessageKind, parse_header
from fleetfed.shared.wire.masking import MaskRequest, MaskSums, SealKey, SecureAggregation
from fleetfed.shared.wire.messages import Commit, Mode, Plan, Proposal, Reveal
from fleetfed.shared.wire.quarantine import encode_quarantine

_log = logging.getLogger(__name__)

T = TypeVar("T")

_THREAD_FROM: Final = 1 << 20
"""Size in bytes from which messages and sums are read in a thread."""
_MASK_SECONDS: Final = 5e-9
"""Estimated processor seconds to generate and add one word of a mask."""
_OVERHEAD: Final = 4096


def mask_plan(plan: Plan, config: RoundConfig, secret: SealSecret, helper: bytes) -> Plan:
    """Add the seal keys to a plan whose updates are masked.

    Args:
        plan: The unsigned plan.
        config: The configuration of the round.
        secret: The secret of the round.
        helper: A helper's signed key, for rounds that need one.
    """
    return replace(plan, mode=Mode.SECURE, secure=secure_aggregation_of(config, seal_key=secret.public, helper=helper))


def secure_aggregation_of(config: RoundConfig, *, seal_key: bytes, helper: bytes) -> SecureAggregation:
    """Return the masking that the settings ask for, with the coordinator's public key and a helper's signed key."""
    return SecureAggregation(
        suite=config.suite,
        seal_key=seal_key,
        helper=helper if config.seed_holders > 1 else b"",
        minimum_cohort=config.minimum_cohort,
        minimum_owners=config.minimum_owners,
        bucket=config.bucket,
    )


@dataclass(slots=True, kw_only=True)
class _Pending:
    """A reveal that is being unmasked: the event without its sums, and the sums, from which masks are subtracted."""

    event: RevealVerified
    sums: dict[tuple[str, int], RevealedSum] = field(default_factory=dict)


class MaskedUpdates(PlainUpdates):
    """The updates of one secure round."""

    keeps_secret = True
    equal_sizes = True

    def __init__(
        self,
        plan: Plan,
        plan_hash: Digest,
        ring: Ring,
        secret: SealSecret | None,
        *,
        workers: Workers,
        store: CoordinatorStore,
        helpers: Helpers,
        signer: Signer,
        clock: Callable[[], int],
        counters: CoordinatorCounters,
    ) -> None:
        super().__init__(plan, plan_hash, ring, secret, workers=workers)
        self._store = store
        self._helpers = helpers
        self._signer = signer
        self._clock = clock
        self._counters = counters
        self._pending: dict[str, _Pending] = {}
        self._keys: dict[str, dict[bytes, bytes]] = {}
        """The mask keys of each gateway whose sum is still masked, by header hash."""

    @property
    def _secure(self) -> SecureAggregation:
        assert self.plan.secure is not None
        return self.plan.secure

    @property
    def site_rules(self) -> SiteRules:
        """The rules for the members of each site, whose gateway applies them as well."""
        return SiteRules(minimum_cohort=self._secure.minimum_cohort, minimum_owners=self._secure.minimum_owners)

    def close(self) -> None:
        """Forget the round's secret and the sums that are being unmasked, and cancel helper requests."""
        super().close()
        self._pending.clear()
        self._keys.clear()
        self._helpers.stop_asking()

    # --- Proposals ----------------------------------------------------------------------------------------------------

    def header_rules(self) -> MaskedHeaderRules:
        """Return the rules for the headers of masked updates."""
        return MaskedHeaderRules(**vars(super().header_rules()), secure=self._secure, secret=self._open_secret())

    def on_commit(self, proposal: ProposalVerified) -> None:
        """Keep the keys of the masks, so that no seed is opened twice."""
        self._keys[proposal.message.gateway] = proposal.keys

    def commit_nonce(self, randomness: Callable[[int], bytes]) -> bytes:
        """Return the coordinator's part of the seed that assigns members to buckets."""
        return randomness(16)

    # --- The gateway's reveal -----------------------------------------------------------------------------------------

    def max_reveal(self, gateway: str) -> int:
        """Return the largest allowed size of a gateway's reveal in bytes."""
        record = self._store.exchange(self.plan.round, gateway)
        if record is None or not record.members:
            raise RemoteProtocolError(RejectReason.NOT_PROPOSED, "no updates were committed for this gateway")
        return max_reveal_bytes(self.ring, sums_due(record.members, self._secure.bucket)) + _OVERHEAD

    async def on_reveal(self, event: RevealVerified, reveal: Reveal) -> RevealVerified | None:
        """Unmask a reveal, or ask the helper for its masks first."""
        gateway = event.message.gateway
        begun = self._pending.get(gateway)
        if begun is not None:
            if begun.event.message.header != event.message.header:
                detail = "the gateway has already sent a different reveal in this round"
                raise RemoteProtocolError(RejectReason.CONFLICT, detail)
            return None
        record = self._store.exchange(self.plan.round, gateway)
        assert record is not None
        if record.reveal_header is not None:
            # The first copy was unmasked after this one was admitted. The machine repeats its receipt.
            return event
        if reveal.reason is not None:
            return self._rejected(event, reveal)
        pending = self._pending[gateway] = _Pending(event=event)
        try:
            pending.sums = await self._subtract_own_masks(reveal, record)
        except RemoteProtocolError:
            self._pending.pop(gateway, None)
            raise
        if self._secure.helper:
            self._request_masks(gateway, record, reveal)
            return None
        return await self._finish(pending)

    def _rejected(self, event: RevealVerified, reveal: Reveal) -> RevealVerified:
        """Record that a gateway rejected its commit, and stop waiting for its sum."""
        if reveal.count or reveal.words or reveal.buckets:
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, "the reveal rejects the commit but contains a sum")
        _log.error(
            "round %d: %s: ALARM: the gateway rejected its commit, so its devices do not count: %s: %s",
            self.plan.round,
            event.message.gateway,
            reveal.reason,
            reveal.detail,
        )
        return self._complete(replace(event, rejection=True))

    def _open_secret(self) -> SealSecret:
        if self.secret is None:
            raise RemoteProtocolError(RejectReason.LATE, "the round is over, and its secret was destroyed")
        return self.secret

    async def _subtract_own_masks(self, reveal: Reveal, record: ExchangeRecord) -> dict[tuple[str, int], RevealedSum]:
        sums = await _work(len(record.proposal) + len(reveal.words), self._read_sums, reveal, record)
        self._open_secret()
        keys, n_words = self._keys[record.gateway], self.ring.layout.n_words
        groups = [[keys[member.header] for member in each.members] for each in sums.values()]
        seconds = len(record.members) * n_words * _MASK_SECONDS
        masks = await self.workers.run(partial(sum_masks, groups, n_words), seconds=seconds)
        subtract_masks(sums.values(), masks, self.ring)
        return sums

    def _read_sums(self, reveal: Reveal, record: ExchangeRecord) -> dict[tuple[str, int], RevealedSum]:
        proposal = own_message(record.proposal, Proposal)[0]
        nonce = own_message(record.commit, Commit)[0].nonce
        return read_sums(reveal, record.members, proposal=proposal, plan=self._secure, nonce=nonce, ring=self.ring)

    async def _finish(self, pending: _Pending) -> RevealVerified:
        """Check the unmasked sums, and return the event that carries them."""
        event, gateway, number = pending.event, pending.event.message.gateway, self.plan.round
        size = 8 * self.ring.layout.n_words * len(pending.sums)
        parts, result = await _work(size, lambda: judge(pending.sums, self.ring, bucket=self._secure.bucket))
        self._open_secret()
        # A sum does not show who corrupted it: a device, the gateway or the helper.
        if result.failed:
            about = (number, gateway, result.failed)
            _log.error("round %d: %s: ALARM: the sum is invalid, so its devices are excluded: %s", *about)
        if result.buckets_lost:
            lost = (number, gateway, result.buckets_lost, result.buckets, len(result.lost))
            _log.error("round %d: %s: ALARM: %d of %d buckets are invalid; %d devices are excluded", *lost)
        stored = b"" if result.failed else encode_parts(parts)
        return self._complete(replace(event, parts=parts, stored=stored, result=result))

    def _complete(self, event: RevealVerified) -> RevealVerified:
        self._pending.pop(event.message.gateway, None)
        self._keys.pop(event.message.gateway, None)
        self._counters.count_reveal(event.result)
        return event

    # --- The helper's masks -------------------------------------------------------------------------------------------

    def _request_masks(self, gateway: str, record: ExchangeRecord, reveal: Reveal) -> None:
        number = self.plan.round
        stored = self._store.round(number)
        assert stored is not None
        request = MaskRequest(
            plan=stored.plan,
            proposal=record.proposal,
            commit=record.commit,
            nonces=nonces_of(reveal) if self._secure.bucket else {},
            quarantine=encode_quarantine(self.quarantined),
        )
        now = self._clock()
        signed = self._signer.sign(MessageKind.MASK_REQUEST, request, now=now, round=number)
        self._helpers.ask(self._helper, gateway, signed, now)

    @property
    def _helper(self) -> str:
        """The id of the helper whose key the plan contains; empty for none."""
        return own_message(self._secure.helper, SealKey)[0].helper if self._secure.helper else ""

    def max_masks(self, helper: str) -> int:
        """Return the largest allowed size of a helper's answer in bytes."""
        if self._helper != helper:
            return super().max_masks(helper)
        members = [exchange.members for exchange in self._store.exchanges(self.plan.round)]
        if not members:
            raise RemoteProtocolError(RejectReason.NOT_PROPOSED, "no updates were committed in this round")
        return max_reveal_bytes(self.ring, max(sums_due(each, self._secure.bucket) for each in members)) + _OVERHEAD

    async def on_masks(self, message: MessageReference, answer: MaskSums) -> RevealVerified | None:
        """Subtract the helper's masks from the reveal that waits for them."""
        if answer.plan != self.hash:
            raise RemoteProtocolError(RejectReason.WRONG_PLAN)
        gateway = answer.gateway
        record = self._store.exchange(self.plan.round, gateway)
        if record is None or record.commit_header != answer.commit:
            raise RemoteProtocolError(RejectReason.NOT_PROPOSED, f"the masks refer to an unknown commit for {gateway}")
        pending = self._pending.get(gateway)
        if record.reveal_header is not None or pending is None or gateway not in self._helpers.asked:
            # After a restart the gateway must first send its reveal again. Then the helper is asked again.
            return None
        if answer.reason is None:
            subtract_masks(pending.sums.values(), answer.sums, self.ring)
            self._helpers.answered(gateway)
            return await self._finish(pending)
        # Without the helper's masks the sum is noise.
        self._helpers.answered(gateway)
        about = (message.gateway, gateway, answer.reason, answer.detail)
        _log.error("%s rejected the request for the masks of %s, so these devices do not count: %s: %s", *about)
        return self._complete(replace(pending.event, result=RevealResult(failed=answer.reason), bad=answer.bad))

    # --- After a restart ----------------------------------------------------------------------------------------------

    def stored_parts(self, words: bytes, exchange: ExchangeRecord) -> tuple[PartialSum, ...]:
        """Decode the stored sums of a reveal."""
        return decode_parts(words, self.ring)

    def restore_seeds(self, exchange: ExchangeRecord) -> set[bytes]:
        """Open the seeds of the committed updates, keep the keys of their masks, and return their hashes."""
        rules, members = self.header_rules(), {member.header for member in exchange.members}
        headers = map(parse_header, own_message(exchange.proposal, Proposal)[0].headers)
        opened = {header.hash: rules.open_seed(header) for header in headers if header.hash in members}
        if exchange.reveal_header is None:
            self._keys[exchange.gateway] = {name: key for name, (_, key) in opened.items()}
        return {seed for seed, _ in opened.values()}


async def _work(size: int, function: Callable[..., T], *arguments: object) -> T:
    """Call a function, in a thread if it works on at least `_THREAD_FROM` bytes."""
    if size < _THREAD_FROM:
        return function(*arguments)
    return await asyncio.to_thread(function, *arguments)
