"""After kill -9 at any moment, a gateway resumes with the same contributors, the same bytes and the same sum."""

from __future__ import annotations

import threading
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.masked_gateway_round import MaskedGatewayRound
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.gateway import events as ev
from fleetfed.gateway.engine import executor
from fleetfed.gateway.members.site import Members
from fleetfed.gateway.round.closing import site_deadline
from fleetfed.gateway.round.results import SiteResults
from fleetfed.gateway.round.retry import FIRST_RETRY_DELAY_MS
from fleetfed.gateway.round.saved_round import RoundState
from fleetfed.gateway.storage.journal import Rows
from fleetfed.shared.aggregate.accumulator import Accumulator, decode_words, encode_words
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.messages import MemberState, Reveal
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb

DEVICES = ("d-0", "d-1", "d-2")


async def restart(gateway: GatewayHarness) -> None:
    await gateway.quiet()
    await gateway.crash()
    await gateway.start()
    await gateway.quiet()


def frames(gateway: GatewayHarness, verb: Verb) -> set[bytes]:
    return set(gateway.above.on(gateway.upstream.up(MemberKind.GATEWAY, gateway.name, verb)))


@pytest.mark.long
async def test_round_completes_with_a_gateway_crash_after_every_step(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    gateway.settled = fleet.now + 500
    await restart(gateway)
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    updates = [fleet.update(name, plan, hash, number=number) for number, name in enumerate(DEVICES)]
    for count, (name, message) in enumerate(zip(DEVICES, updates, strict=True), start=1):
        await restart(gateway)
        # Presence is not kept: the broker has it, retained.
        gateway.present(*DEVICES)
        gateway.update(name, message)
        await gateway.quiet()
        await restart(gateway)
        gateway.present(*DEVICES)
        gateway.update(name, message)
        await gateway.quiet()
        answers = gateway.below.on(gateway.site.down(MemberKind.DEVICE, name, Verb.RECEIPT))
        assert len(answers) == 2
        assert len(set(answers)) == 1, "the same receipt, byte for byte"
        assert np.array_equal(gateway.total(), sum(fleet.values(number) for number in range(count)))

    gateway.timer(500)
    assert gateway.machine.round is not None
    assert gateway.round().state is RoundState.PROPOSED
    await restart(gateway)
    assert len(frames(gateway, Verb.PROPOSE)) == 1, "the same proposal, byte for byte"
    header, proposal = gateway.proposals()[0]
    assert sorted(proposal.headers) == sorted(message.header.encode() for message in updates)

    commit = fleet.commit(hash, header.hash, [updates[0].id, updates[2].id], gateway=gateway.name)
    gateway.commit(commit)
    await gateway.quiet()
    await restart(gateway)
    gateway.commit(commit)
    await restart(gateway)
    assert len(frames(gateway, Verb.REVEAL)) == 1, "the same reveal, byte for byte"
    header, reveal = gateway.reveals()[0]
    total = decode_words(reveal.words, fleet.ring, count=2)
    assert np.array_equal(total.values(), fleet.values(0) + fleet.values(2))

    gateway.receiver.receive(
        gateway.upstream.down(MemberKind.GATEWAY, gateway.name, Verb.RECEIPT), fleet.receipt(header)
    )
    await restart(gateway)
    assert gateway.machine.round is not None
    assert gateway.round().state is RoundState.CLOSED
    gateway.end_round(1, hash)
    await restart(gateway)
    assert gateway.machine.round is None
    gateway.update("d-0", updates[0])
    await gateway.quiet()
    assert len(set(gateway.receipts("d-0"))) == 1
    late = fleet.update("d-9", plan, hash)
    gateway.update("d-9", late)
    await gateway.quiet()
    assert gateway.receipts("d-9")[0].reason is RejectReason.LATE


async def test_update_lost_before_the_journal_write_gets_no_receipt_and_can_be_resent(gateway: GatewayHarness) -> None:
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    await gateway.quiet()
    message = gateway.fleet.update("d-0", plan, hash)
    gateway.update("d-0", message)
    await gateway.crash()
    assert gateway.receipts("d-0") == []
    await gateway.start()
    assert gateway.machine.round is not None
    assert gateway.round().record.accepted == {}
    gateway.update("d-0", message)
    await gateway.quiet()
    assert gateway.receipts("d-0")[0].reason is None


async def test_receipt_waits_until_a_slow_disk_has_stored_the_update(
    gateway: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    await gateway.quiet()
    is_writing, may_write = threading.Event(), threading.Event()
    write = gateway.journal.write

    def write_slowly(rows: Rows) -> None:
        is_writing.set()
        may_write.wait(PATIENCE)
        write(rows)

    monkeypatch.setattr(gateway.journal, "write", write_slowly)
    gateway.update("d-0", gateway.fleet.update("d-0", plan, hash))
    await eventually(is_writing.is_set)
    await gateway.executor.drain()
    early_receipts = gateway.receipts("d-0")
    may_write.set()
    await gateway.quiet()
    assert early_receipts == []
    assert [receipt.reason for receipt in gateway.receipts("d-0")] == [None]


async def test_update_counts_if_the_device_disconnects_right_after_sending(gateway: GatewayHarness) -> None:
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    await gateway.quiet()
    for number, name in enumerate(DEVICES):
        gateway.update(name, gateway.fleet.update(name, plan, hash, number=number))
        gateway.present(name, state=MemberState.DISCONNECTED)
    await gateway.quiet()
    assert [gateway.receipts(name)[0].reason for name in DEVICES] == [None] * len(DEVICES)
    assert len(gateway.proposals()[0][1].headers) == len(DEVICES)


async def test_reveal_that_takes_long_to_compute_still_sets_the_timer_for_its_retry(gateway: GatewayHarness) -> None:
    site = await (await MaskedGatewayRound(gateway, 6).open()).answer()
    gateway.commit(site.commit())
    gateway.timer(10_000)
    assert not gateway.reveals()
    await gateway.quiet()
    assert gateway.timer_due is not None
    assert gateway.timer_due <= gateway.fleet.now + FIRST_RETRY_DELAY_MS


async def test_round_end_during_reveal_computation_does_not_crash_the_gateway(gateway: GatewayHarness) -> None:
    site = await (await MaskedGatewayRound(gateway, 6).open()).answer()
    gate, waiting = threading.Event(), len(gateway.worker._queue)
    gateway.worker.submit(gate.wait, lambda _: None, small=False)
    gateway.commit(site.commit())
    # The reveal is to be made, behind what holds the thread.
    await eventually(lambda: len(gateway.worker._queue) > waiting and gateway.writer.idle)
    gateway.end_round(1, site.hash)
    await eventually(lambda: gateway.writer.idle)
    gate.set()
    await gateway.quiet()
    assert gateway.machine.round is None
    assert gateway.reveals() == []


async def test_many_updates_share_one_fsync(gateway: GatewayHarness) -> None:
    names = [f"d-{number}" for number in range(50)]
    gateway.present(*names)
    plan, hash = gateway.open_round()
    await gateway.quiet()
    commits = gateway.writer.commits
    for number, name in enumerate(names):
        gateway.update(name, gateway.fleet.update(name, plan, hash, number=number))
    await gateway.quiet()
    assert gateway.writer.commits - commits <= 3, "two for all updates, one for the proposal"
    assert all(gateway.receipts(name)[0].reason is None for name in names)


async def test_declines_survive_a_gateway_restart(gateway: GatewayHarness) -> None:
    gateway.present("d-0", "d-1")
    plan, hash = gateway.open_round()
    gateway.receiver.receive(
        gateway.site.up(MemberKind.DEVICE, "d-0", Verb.DECLINE), gateway.fleet.decline("d-0", plan, hash).encode()
    )
    await restart(gateway)
    gateway.present("d-0", "d-1")
    gateway.update("d-1", gateway.fleet.update("d-1", plan, hash))
    await gateway.quiet()
    assert gateway.proposals()[0][1].declined == {"too_few_examples": 1}


async def test_child_gateway_sum_is_added_and_survives_a_restart(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    gateway.present("d-0")
    gateway.present("g-low", kind=MemberKind.GATEWAY)
    plan, hash = gateway.open_round(tiers=2)
    own = fleet.update("d-0", plan, hash, number=0)
    gateway.update("d-0", own)
    below = [fleet.update(f"e-{number}", plan, hash, number=number, site="low") for number in (1, 2)]
    proposal = fleet.proposal("g-low", plan, hash, below, site="low")
    gateway.say(MemberKind.GATEWAY, "g-low", Verb.PROPOSE, proposal)
    await gateway.quiet()
    assert gateway.receipts("g-low", MemberKind.GATEWAY)[0].reason is None
    await restart(gateway)
    header, proposed = gateway.proposals()[0]
    assert sorted(proposed.headers) == sorted(message.header.encode() for message in (own, *below))

    commit = fleet.commit(hash, header.hash, [own.id, below[0].id], gateway=gateway.name)
    gateway.commit(commit)
    await gateway.quiet()
    down = gateway.below.on(gateway.site.down(MemberKind.GATEWAY, "g-low", Verb.COMMIT))
    assert down[0].endswith(commit.encode()), "byte for byte"
    part = Accumulator(fleet.ring, capacity=10)
    part.accumulate(fleet.values(1), meta_of(fleet, 1))
    words = encode_words(part.report())
    answer = fleet.reveal("g-low", plan, Reveal(plan=hash, commit=commit.header.hash, count=1, words=words), site="low")
    gateway.say(MemberKind.GATEWAY, "g-low", Verb.REVEAL, answer)
    await restart(gateway)
    _, reveal = gateway.reveals()[0]
    assert reveal.count == 2
    total = decode_words(reveal.words, fleet.ring, count=2)
    assert np.array_equal(total.values(), fleet.values(0) + fleet.values(1))


def meta_of(fleet: SignedFleet, number: int) -> Any:
    from fleetfed.gateway.modes.plain import decode_values

    return decode_values(fleet.body(fleet.values(number)), fleet.ring)[1]


async def test_child_reveal_with_a_mismatched_count_word_is_rejected(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    gateway.present("g-low", kind=MemberKind.GATEWAY)
    plan, hash = gateway.open_round(tiers=2)
    below = [fleet.update(f"e-{number}", plan, hash, number=number, site="low") for number in (1, 2)]
    gateway.say(MemberKind.GATEWAY, "g-low", Verb.PROPOSE, fleet.proposal("g-low", plan, hash, below, site="low"))
    await gateway.quiet()
    commit = fleet.commit(hash, gateway.proposals()[0][0].hash, [each.id for each in below], gateway=gateway.name)
    gateway.commit(commit)
    await gateway.quiet()
    before = gateway.facts()
    part = Accumulator(fleet.ring, capacity=10)
    part.accumulate(fleet.values(1), meta_of(fleet, 1))
    words = encode_words(part.report())
    lie = Reveal(plan=hash, commit=commit.header.hash, count=2, words=words)
    gateway.say(MemberKind.GATEWAY, "g-low", Verb.REVEAL, fleet.reveal("g-low", plan, lie, site="low"))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.receipts("g-low", MemberKind.GATEWAY)[-1].reason is RejectReason.OUT_OF_RANGE


async def test_update_of_a_revoked_device_is_removed_before_the_proposal(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    for number, name in enumerate(DEVICES[:2]):
        gateway.update(name, fleet.update(name, plan, hash, number=number))
    await gateway.quiet()
    serial = fleet.identity("d-0", Role.DEVICE, "north").certificate.serial
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), fleet.revocations(2, (serial,)))
    gateway.update("d-2", fleet.update("d-2", plan, hash, number=2))
    await gateway.quiet()
    _, proposal = gateway.proposals()[0]
    assert len(proposal.headers) == 2
    assert proposal.rejected == {"revoked": 1}
    assert np.array_equal(gateway.total(), fleet.values(1) + fleet.values(2))
    await restart(gateway)
    assert np.array_equal(gateway.total(), fleet.values(1) + fleet.values(2))


@pytest.mark.long
async def test_large_models_are_decoded_off_the_loop_with_the_same_result(tmp_path: Path) -> None:
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, sizes=(300_000, 10))
    gateway = GatewayHarness(fleet, tmp_path / "state")
    gateway.budget = 1 << 26
    await gateway.start()
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    updates = [fleet.update(name, plan, hash, number=number) for number, name in enumerate(DEVICES)]
    for name, message in zip(DEVICES, updates, strict=True):
        gateway.update(name, message)
        gateway.update(name, message)
    await gateway.quiet()
    commit = fleet.commit(hash, gateway.proposals()[0][0].hash, [each.id for each in updates[1:]], gateway=gateway.name)
    gateway.commit(commit)
    await gateway.quiet()
    total = decode_words(gateway.reveals()[0][1].words, fleet.ring, count=2)
    assert np.array_equal(total.values(), fleet.values(1) + fleet.values(2))
    await gateway.close()


@pytest.mark.parametrize("devices", [400, pytest.param(2000, marks=pytest.mark.slow)])
@pytest.mark.long
async def test_memory_does_not_grow_with_the_number_of_devices(tmp_path: Path, devices: int) -> None:
    """Bodies and headers are on disk: what stays of an update is an entry of some hundred bytes."""

    async def grown(devices: int) -> int:
        fleet = SignedFleet(policy=UNRESTRICTED_POLICY, sizes=(20_000,), cohort=5000)
        gateway = GatewayHarness(fleet, tmp_path / f"state-{devices}")
        await gateway.start()
        gateway.present("d-last")
        plan, hash = gateway.open_round()
        rng = np.random.default_rng(1)
        body = fleet.body(rng.integers(-7, 8, 20_000).astype(np.int8))
        assert len(body) > 9_000
        gateway.update("d-first", fleet.update("d-first", plan, hash, body=body))
        await gateway.quiet()
        tracemalloc.start()
        before = tracemalloc.take_snapshot()
        for number in range(devices):
            gateway.update(f"d-{number}", fleet.update(f"d-{number}", plan, hash, body=body))
            if number % 20 == 19:
                await gateway.quiet()
                gateway.below.sent.clear()
        # The worker thread holds its last batch until it is scheduled again. An empty job replaces that batch.
        gateway.worker.submit(lambda: None, lambda _: None, small=False)
        await gateway.quiet()
        after = tracemalloc.take_snapshot()
        tracemalloc.stop()
        own = [tracemalloc.Filter(True, "*fleetfed/gateway/*"), tracemalloc.Filter(True, "*/aggregate/*")]
        growth = sum(
            each.size_diff for each in after.filter_traces(own).compare_to(before.filter_traces(own), "filename")
        )
        await gateway.close()
        return growth

    few, many = await grown(20), await grown(devices)
    # An entry has about 950 bytes.
    assert (many - few) / (devices - 20) < 1500, "bytes per device beyond the first: an entry, not a body of 9,000"


@pytest.mark.long
async def test_updates_waiting_for_a_slow_disk_are_not_held_decoded_in_memory(tmp_path: Path) -> None:
    """A body of a few bytes may have a million values, so what waits must be as small as what is written."""
    values, devices = 1_000_000, 20
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, sizes=(values,))
    gateway = GatewayHarness(fleet, tmp_path / "state")
    await gateway.start()
    gateway.present("d-last")
    plan, hash = gateway.open_round()
    await gateway.quiet()
    body, gate = fleet.body(np.zeros(values, dtype=np.int8)), threading.Event()
    assert len(body) < 1_000
    gateway._threads[0].submit(gate.wait)
    tracemalloc.start()
    for number in range(devices):
        gateway.update(f"d-{number}", fleet.update(f"d-{number}", plan, hash, body=body))
    await eventually(lambda: len(gateway.round().record.accepted) == devices and gateway.worker.idle)
    # The worker's thread lets go of its last jobs a moment after their results are here.
    await eventually(lambda: tracemalloc.get_traced_memory()[0] < devices * values / 2)
    tracemalloc.stop()
    assert gateway.receipts("d-0") == [], "nothing is on disk yet"
    gate.set()
    await gateway.close()
    assert len(gateway.receipts("d-0")) == 1


# --- The journal alone -----------------------------------------------------------------------------------------------


async def test_finished_round_leaves_only_its_results_in_the_journal(gateway: GatewayHarness) -> None:
    gateway.present("d-0", "d-1")
    plan, hash = gateway.open_round()
    message = gateway.fleet.update("d-0", plan, hash)
    gateway.update("d-0", message)
    await gateway.quiet()
    gateway.end_round(1, hash)
    await gateway.quiet()
    counts = {
        table: gateway.journal._reader.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
        for table in ("updates", "declines", "children")
    }
    assert counts == {"updates": 0, "declines": 0, "children": 0}
    assert SiteResults(gateway.journal.load().results).was_accepted(hash, message.id)


async def test_withdrawal_and_proposal_reach_the_disk_together(
    gateway: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = gateway.fleet
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round()
    for name in DEVICES[:2]:
        gateway.update(name, fleet.update(name, plan, hash))
    await gateway.quiet()
    serial = fleet.identity("d-0", Role.DEVICE, "north").certificate.serial
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), fleet.revocations(2, (serial,)))

    write = gateway.journal.write
    on_disk = []

    def write_and_read(batch: Rows) -> None:
        write(batch)
        record = gateway.journal.load().record
        assert record is not None
        on_disk.append((record.state(), list(record.accepted), list(record.void.values())))

    monkeypatch.setattr(gateway.journal, "write", write_and_read)
    # As with a large model, the subtraction runs in the worker's thread.
    monkeypatch.setattr(executor, "MAX_UPDATE_VALUES_ON_EVENT_LOOP", 0)
    gateway.timer(plan.deadline - fleet.now)
    await gateway.quiet()
    assert on_disk == [(RoundState.PROPOSED, ["d-1"], ["revoked"])]


async def test_proposal_counts_each_device_once_whose_updates_were_all_rejected(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    gateway.present(*DEVICES)
    earlier = gateway.open_round(1)
    plan, hash = gateway.open_round(2)
    gateway.update("d-2", fleet.update("d-2", *earlier))
    for name in ("d-0", "d-0", "d-1"):
        gateway.update(name, fleet.update(name, plan, digest(b"another plan")))
    gateway.update("d-1", fleet.update("d-1", plan, hash))
    await gateway.quiet()
    gateway.timer(plan.deadline - fleet.now)
    await gateway.quiet()
    assert gateway.proposals()[0][1].rejected == {"wrong_plan": 1}


@pytest.mark.parametrize("count_is_late", [False, True])
async def test_middle_gateway_keeps_its_deadline_after_a_restart(
    fleet: SignedFleet, tmp_path: Path, count_is_late: bool
) -> None:
    gateway = GatewayHarness(fleet, tmp_path, upstream="region")
    await gateway.start()
    gateway.present("below", kind=MemberKind.GATEWAY)
    count = Members().device_count("south", model_version=1, round=0, answered=0, expected=0)
    arrived = ev.DeviceCountArrived(member="below", device_count=replace(count, level=1))
    if not count_is_late:
        gateway.executor.handle(arrived)
    plan, _ = gateway.open_round(tiers=4)
    if count_is_late:
        gateway.executor.handle(arrived)
    await restart(gateway)
    assert gateway.round().deadline == site_deadline(plan, 2)
    await gateway.close()
