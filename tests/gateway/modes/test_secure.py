"""Masked rounds without faults: the revealed sums are right, and nothing else leaves the gateway."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.masked_gateway_round import MaskedGatewayRound
from fleetfed_testing.signed_fleet import SignedFleet, opened

from fleetfed.gateway.machine.round_state import GatewayContext
from fleetfed.gateway.modes.base import Summation
from fleetfed.gateway.modes.select import select_rules
from fleetfed.gateway.round.saved_round import RoundState
from fleetfed.shared.aggregate.accumulator import PartialSum
from fleetfed.shared.errors import RejectReason, StorageError
from fleetfed.shared.secure.masking import body_size
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.masking import Cosign
from fleetfed.shared.wire.messages import MemberState, Mode
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb


async def test_secure_round_reveals_a_sum_that_unmasks_to_the_total(gateway: GatewayHarness) -> None:
    site = await (await MaskedGatewayRound(gateway, 5).open()).answer()
    assert all(gateway.receipts(name)[0].reason is None for name in site.names)
    header, proposal = gateway.proposals()[0]
    assert sorted(proposal.headers) == sorted(update.header.encode() for update in site.updates.values())
    commit = await site.committed()
    header, reveal = gateway.reveals()[0]
    assert (header.fields.kind, reveal.commit, reveal.count) == (MessageKind.REVEAL, commit.header.hash, 5)
    assert not header.fields.compressed
    assert len(reveal.words) == 8 * gateway.fleet.ring.layout.n_words
    assert np.array_equal(site.unmasked(reveal), site.sum())
    assert gateway.rejections.snapshot() == {}


async def test_the_cosignature_names_this_plan_and_follows_it(gateway: GatewayHarness) -> None:
    site = await MaskedGatewayRound(gateway, 2).open()
    topics = [topic for topic, _, retained in gateway.below.sent if retained]
    assert topics == [*map(gateway.site.broadcast, (Broadcast.PLAN, Broadcast.COSIGN, Broadcast.BULLETIN))]
    raw = gateway.below.on(topics[1])[0]
    cosign, header, certificate = gateway.verifier.open(raw, Cosign, kind=MessageKind.COSIGN, now=gateway.fleet.now)
    assert (certificate.id, certificate.site) == (gateway.name, gateway.site.site)
    assert cosign.plan == site.hash
    assert (header.fields.round, header.fields.expires_at) == (site.plan.round, site.plan.expires)


async def test_a_plain_round_has_no_cosignature_and_no_secret(gateway: GatewayHarness) -> None:
    gateway.present("d-0")
    gateway.open_round()
    await gateway.quiet()
    assert gateway.cosigns() == []
    assert gateway.journal.load().secrets == b""


async def test_updates_excluded_by_the_commit_are_not_in_the_sum(gateway: GatewayHarness) -> None:
    site = await (await MaskedGatewayRound(gateway, 5).open()).answer()
    await site.committed("d-0", "d-2", "d-4")
    reveal = gateway.reveals()[0][1]
    assert np.array_equal(site.unmasked(reveal, "d-0", "d-2", "d-4"), site.sum("d-0", "d-2", "d-4"))


async def test_gateway_contribution_is_added_exactly_once_per_sum(
    gateway: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever a gateway adds to what its devices sent, such as noise, is in the sums that leave, once in each."""
    asked: list[tuple[int, frozenset[bytes]]] = []

    def release(self: Summation, own: PartialSum, members: Any, source: Any) -> PartialSum:
        assert len(list(source.updates(members))) == own.count
        asked.append((own.count, frozenset(members)))
        return PartialSum(own.ring, own.words + np.uint64(1), own.count)

    monkeypatch.setattr(Summation, "release", release)
    site = await (await MaskedGatewayRound(gateway, 6).open()).answer()
    await site.committed()
    reveal = gateway.reveals()[0][1]
    assert [count for count, _ in asked] == [6]
    assert frozenset().union(*(members for _, members in asked)) == set(site.ids())
    values, _ = gateway.fleet.unmask(site.headers(), np.frombuffer(reveal.words, dtype="<u8") - np.uint64(1))
    assert np.array_equal(values, site.sum())


# --- Order, repetition, absence --------------------------------------------------------------------------------------


@pytest.mark.long_cases
@pytest.mark.parametrize("seed", range(4))
async def test_masked_sum_is_independent_of_message_order_and_duplicates(gateway: GatewayHarness, seed: int) -> None:
    rng = random.Random(seed)
    site = await MaskedGatewayRound(gateway, 6).open()
    order = [name for name in site.names for _ in range(rng.randint(1, 3))]
    rng.shuffle(order)
    for name in order:
        gateway.update(name, site.update(name))
        if rng.random() < 0.5:
            await gateway.quiet()
    await gateway.quiet()
    for name in site.names:
        assert len(set(gateway.below.on(gateway.site.down(MemberKind.DEVICE, name, Verb.RECEIPT)))) == 1
    commit = site.commit()
    for _ in range(3):
        gateway.commit(commit)
        await gateway.quiet()
    reveals = gateway.reveals()
    assert len({header.hash for header, _ in reveals}) == 1, "the stored one, sent again"
    reveal = reveals[0][1]
    assert np.array_equal(site.unmasked(reveal), site.sum())


async def test_dropped_and_late_devices_are_excluded_from_the_masked_sum(gateway: GatewayHarness) -> None:
    site = await (await MaskedGatewayRound(gateway, 6).open()).answer("d-0", "d-1", "d-2")
    gateway.present("d-3", state=MemberState.DISCONNECTED)
    gateway.timer(60_000)
    await gateway.quiet()
    late = site.update("d-4")
    gateway.update("d-4", late)
    await gateway.quiet()
    assert gateway.receipts("d-4")[0].reason is RejectReason.LATE
    present = ("d-0", "d-1", "d-2")
    await site.committed(*present)
    assert np.array_equal(site.unmasked(gateway.reveals()[0][1], *present), site.sum(*present))


async def test_round_without_local_updates_closes_without_a_reveal(gateway: GatewayHarness) -> None:
    site = await MaskedGatewayRound(gateway, 2).open()
    gateway.timer(60_000)
    await gateway.quiet()
    gateway.commit(site.fleet.commit(site.hash, gateway.proposals()[0][0].hash, [], gateway=gateway.name))
    await gateway.quiet()
    assert gateway.reveals() == []
    assert gateway.round().state is RoundState.CLOSED
    assert gateway.journal.load().secrets == b""


# --- Two tiers -------------------------------------------------------------------------------------------------------


class TwoTiers:
    """Two gateways, one below the other, each with devices; messages are carried between them by hand."""

    def __init__(self, fleet: SignedFleet, directory: Path) -> None:
        self.top = GatewayHarness(fleet, directory / "top")
        self.low = GatewayHarness(fleet, directory / "low", name="g-low", site="low", upstream="north")
        self.low.context = GatewayContext(gateway="g-low", direct=False)
        self._heard = {Verb.PROPOSE: 0, Verb.REVEAL: 0}

    async def start(self, count: int, **secure: Any) -> None:
        for gateway in (self.top, self.low):
            await gateway.start()
        self.top.present("g-low", kind=MemberKind.GATEWAY)
        self.above = MaskedGatewayRound(self.top, count, tiers=2, **secure)
        self.below = MaskedGatewayRound(self.low, count, prefix="e", tiers=2, **secure)
        await self.above.open()
        plan = self.top.below.on(self.top.site.broadcast(Broadcast.PLAN))[0]
        self.low.present(*self.below.names)
        self.low.receiver.receive(self.low.upstream.broadcast(Broadcast.PLAN), plan)
        self.below.plan, self.below.hash = self.above.plan, self.above.hash
        await self.low.quiet()

    async def carry(self, verb: Verb) -> None:
        """Carry the messages of the lower gateway to the upper one."""
        await self.low.quiet()
        topic = self.low.upstream.up(MemberKind.GATEWAY, "g-low", verb)
        for frame in self.low.above.on(topic)[self._heard[verb] :]:
            self.top.receiver.receive(topic, frame)
            self._heard[verb] += 1
        await self.top.quiet()

    async def down(self) -> None:
        """Carry the forwarded commit to the lower gateway."""
        topic = self.top.site.down(MemberKind.GATEWAY, "g-low", Verb.COMMIT)
        for frame in self.top.below.on(topic):
            self.low.receiver.receive(topic, frame)
        await self.low.quiet()

    async def close(self) -> None:
        for gateway in (self.top, self.low):
            gateway.machine.validate()
            await gateway.close()


@pytest.fixture
async def tiers(fleet: SignedFleet, tmp_path: Path) -> Any:
    made = TwoTiers(fleet, tmp_path)
    yield made
    await made.close()


async def test_two_gateway_tiers_reveal_the_sum_of_all_committed_updates(tiers: TwoTiers) -> None:
    await tiers.start(5)
    assert tiers.top.cosigns()[0].seal_key != tiers.low.cosigns()[0].seal_key, "each has a key of its own"
    await tiers.below.answer()
    await tiers.carry(Verb.PROPOSE)
    await tiers.above.answer()
    ((_, proposal),) = tiers.top.proposals()
    assert len(proposal.headers) == 10
    kept_above, kept_below = tiers.above.names[1:], tiers.below.names[:4]
    await tiers.above.committed(*kept_above, more=tiers.below.ids(*kept_below))
    assert tiers.top.reveals() == []
    await tiers.down()
    await tiers.carry(Verb.REVEAL)
    ((_, low),), ((_, top),) = tiers.low.reveals(), tiers.top.reveals()
    assert (low.count, top.count) == (4, 8)
    headers = tiers.above.headers(*kept_above) + tiers.below.headers(*kept_below)
    values, meta = tiers.top.fleet.unmask(headers, top.words)
    assert int(meta[0]) == 8
    assert np.array_equal(values, tiers.above.sum(*kept_above) + tiers.below.sum(*kept_below))


async def test_commit_of_too_few_devices_of_a_child_yields_only_the_parents_cohort(
    tiers: TwoTiers,
) -> None:
    """Two of five are fewer than the minimum: the lower gateway reveals nothing, and the upper one leaves it out."""
    await tiers.start(5, minimum_cohort=3)
    await tiers.below.answer()
    await tiers.carry(Verb.PROPOSE)
    await tiers.above.answer()
    await tiers.above.committed(*tiers.above.names, more=tiers.below.ids("e-0", "e-1"))
    await tiers.down()
    await tiers.carry(Verb.REVEAL)
    assert tiers.low.reveals() == []
    assert tiers.low.round().record.aborted == "below_minimum"
    topic = tiers.top.site.down(MemberKind.GATEWAY, "g-low", Verb.RECEIPT)
    tiers.low.receiver.receive(topic, tiers.top.below.on(topic)[-1])
    await tiers.low.quiet()
    assert tiers.low.round().state is RoundState.CLOSED, "the tier above has heard it"
    assert tiers.low.rejections.snapshot() == {"below_minimum": 1}
    assert tiers.top.journal.load().secrets == b""
    ((_, reveal),) = tiers.top.reveals()
    assert reveal.left_out == {"low": "g-low"}
    assert np.array_equal(tiers.above.unmasked(reveal), tiers.above.sum())


async def withhold_the_childs_sum(tiers: TwoTiers, *committed_above: str) -> None:
    """Commit these devices of the parent and all of the child's, and let the child's time pass."""
    await tiers.start(5, minimum_cohort=3)
    await tiers.below.answer()
    await tiers.carry(Verb.PROPOSE)
    await tiers.above.answer()
    await tiers.above.committed(*committed_above, more=tiers.below.ids())
    await tiers.down()
    tiers.top.timer(tiers.top.round().awaited_until - tiers.top.fleet.now)
    await tiers.top.quiet()


@pytest.mark.long_cases
@pytest.mark.parametrize("restarts", [False, True])
async def test_coordinator_that_delays_a_childs_sum_gets_no_second_sum(tiers: TwoTiers, restarts: bool) -> None:
    await withhold_the_childs_sum(tiers, "d-0", "d-1", "d-2", "d-3", "d-4")
    ((header, reveal),) = tiers.top.reveals()
    assert np.array_equal(tiers.above.unmasked(reveal), tiers.above.sum())
    commit = tiers.top.journal.fact("commit")
    if restarts:
        await tiers.top.crash()
        await tiers.top.start()
    await tiers.carry(Verb.REVEAL)
    assert tiers.top.receipts("g-low", MemberKind.GATEWAY)[-1].reason is RejectReason.LATE
    await tiers.above.committed("d-0", "d-1", "d-2", "d-3", more=tiers.below.ids(), proposal=bytes(32))
    assert tiers.top.journal.fact("commit") == commit
    assert {sent.hash for sent, _ in tiers.top.reveals()} == {header.hash}


async def test_coordinator_cannot_pad_a_parents_small_cohort_with_a_child_that_then_fails(tiers: TwoTiers) -> None:
    await withhold_the_childs_sum(tiers, "d-0")
    assert tiers.top.reveals() == []
    answers = {(rejection.reason, rejection.words) for _, rejection in tiers.top.rejected_commits()}
    assert answers == {(RejectReason.BELOW_MINIMUM, b"")}


async def test_childs_proposal_that_repeats_a_message_id_is_rejected(tiers: TwoTiers) -> None:
    await tiers.start(3)
    await tiers.below.answer()
    ((_, honest),) = tiers.low.proposals()
    lie = replace(honest, headers=(*honest.headers, honest.headers[0]))
    signer = tiers.top.fleet.signer("g-low", Role.GATEWAY, "low")
    message = signer.sign(MessageKind.PROPOSE, lie, now=tiers.above.plan.opened, round=1)
    tiers.top.say(MemberKind.GATEWAY, "g-low", Verb.PROPOSE, message)
    await tiers.top.quiet()
    assert tiers.top.receipts("g-low", MemberKind.GATEWAY)[-1].reason is RejectReason.CONFLICT
    assert not tiers.top.round().record.children


async def test_child_reveal_with_the_wrong_length_is_rejected(tiers: TwoTiers) -> None:
    await tiers.start(3)
    await tiers.below.answer()
    await tiers.carry(Verb.PROPOSE)
    await tiers.above.answer()
    await tiers.above.committed(more=[*tiers.above.ids(), *tiers.below.ids()])
    await tiers.down()
    honest = tiers.low.reveals()[0][1]
    for wrong in (honest.words[:-8], honest.words + bytes(8)):
        message = tiers.top.fleet.reveal("g-low", tiers.above.plan, replace(honest, words=wrong), site="low")
        tiers.top.say(MemberKind.GATEWAY, "g-low", Verb.REVEAL, message)
        await tiers.top.quiet()
        assert tiers.top.receipts("g-low", MemberKind.GATEWAY)[-1].reason is RejectReason.WRONG_SHAPE


# --- What the gateway can see ----------------------------------------------------------------------------------------


async def test_masked_update_length_is_independent_of_its_values(gateway: GatewayHarness) -> None:
    site = await MaskedGatewayRound(gateway, 1).open()
    layout = gateway.fleet.ring.layout
    cases = [layout.zeros(), np.full(layout.n_words, 2**64 - 1, dtype=np.uint64)]
    messages = [site.update("d-0", words=words) for words in cases] + [site.update("d-0", number=5)]
    assert {len(message.encode()) for message in messages} == {messages[0].header.size + body_size(layout.n_words)}
    assert len({len(message.header.encode()) for message in messages}) == 1


async def test_gateway_sees_only_uniformly_distributed_masked_words(fleet: SignedFleet, tmp_path: Path) -> None:
    """Every device has the same values; what the gateway opens, adds and stores is uniform, and never the same."""
    fleet.sizes = (20_000,)
    gateway = GatewayHarness(fleet, tmp_path / "state")
    gateway.budget = 1 << 24
    await gateway.start()
    site = await MaskedGatewayRound(gateway, 4).open()
    packed = fleet.ring.layout.pack(np.full(20_000, 77, dtype=np.int8), fleet.meta())
    for name in site.names[:3]:
        gateway.update(name, site.update(name, words=packed))
    await gateway.quiet()
    total = gateway.executor.total
    assert total is not None
    seen = [gateway.words()]
    for header, body in gateway.journal.updates([u.message_id for u in gateway.round().record.accepted.values()]):
        seen.append(total.open(parse_header(header), body))
        seen.append(np.frombuffer(body[: len(body) // 8 * 8], dtype="<u8"))
    for words in seen:
        counts = np.bincount(np.frombuffer(words.tobytes(), dtype=np.uint8), minlength=256)
        expected = counts.sum() / 256
        statistic = float(((counts - expected) ** 2 / expected).sum())
        # Chi squared of 255 degrees of freedom: 255 ± 23; packed values alone would give millions.
        assert statistic < 255 + 8 * 23
        assert not np.isin(words, packed).any()
    for one, other in itertools.combinations(seen, 2):
        assert not np.isin(one, other).any()
    await gateway.close()


@pytest.mark.long
async def test_large_model_secure_round_reveals_the_correct_sum(fleet: SignedFleet, tmp_path: Path) -> None:
    fleet.sizes = (300_000, 10)
    gateway = GatewayHarness(fleet, tmp_path / "state")
    gateway.budget = 1 << 26
    await gateway.start()
    site = await (await MaskedGatewayRound(gateway, 4).open()).answer()
    await site.committed()
    assert np.array_equal(site.unmasked(gateway.reveals()[0][1]), site.sum())
    await gateway.close()


# --- Plans -----------------------------------------------------------------------------------------------------------


async def test_plan_below_the_policy_is_not_relayed(gateway: GatewayHarness) -> None:
    gateway.verifier.policy = replace(UNRESTRICTED_POLICY, modes=(Mode.SECURE,), minimum_cohort=5)
    before = gateway.facts()
    gateway.open_round(1)
    gateway.open_round(2, secure=gateway.fleet.secure(minimum_cohort=4))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.below.sent == []
    assert gateway.rejections.snapshot() == {"below_policy": 2}
    gateway.open_round(3, secure=gateway.fleet.secure(minimum_cohort=5))
    await gateway.quiet()
    assert gateway.round().record.plan.round == 3


@pytest.mark.parametrize("size", [0, 31, 33])
def test_a_round_key_of_another_length_in_the_journal_is_corrupt(fleet: SignedFleet, size: int) -> None:
    rules = select_rules(fleet.plan(secure=fleet.secure())[0], fleet.ring)
    with pytest.raises(StorageError):
        rules.summation(bytes(size))


async def test_secure_and_plain_rounds_can_alternate(gateway: GatewayHarness) -> None:
    keys = set()
    for number in range(1, 5):
        if number % 2:
            site = await (await MaskedGatewayRound(gateway, 3, number=number).open()).answer()
            keys.add(gateway.cosigns()[-1].seal_key)
            await site.committed()
            assert np.array_equal(site.unmasked(gateway.reveals()[-1][1]), site.sum())
            gateway.end_round(number, site.hash)
        else:
            gateway.present("d-0")
            plan, hash = gateway.open_round(number)
            gateway.update("d-0", gateway.fleet.update("d-0", plan, hash, number=2))
            await gateway.quiet()
            assert np.array_equal(gateway.total(), gateway.fleet.values(2))
            gateway.end_round(number, hash)
        await gateway.quiet()
    assert len(keys) == 2, "a key serves one round"
    assert opened(gateway.below.on(gateway.site.broadcast(Broadcast.COSIGN))[-1], Cosign).seal_key in keys
