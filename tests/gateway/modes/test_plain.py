"""Plain rounds: rejected updates, outliers and robust rules."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway.modes import plain
from fleetfed.shared.aggregate import robust
from fleetfed.shared.aggregate.accumulator import decode_words
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.envelope import parse_header
from fleetfed.shared.wire.messages import Eligibility, Robust
from fleetfed.shared.wire.quarantine import encode_quarantine, quarantine_digest
from fleetfed.shared.wire.topics import DEVICE_BROADCASTS, Broadcast

SIZES = (60, 40)


@pytest.fixture
def fleet() -> SignedFleet:
    return SignedFleet(policy=UNRESTRICTED_POLICY, sizes=SIZES)


def honest(count: int) -> np.ndarray:
    rng = np.random.default_rng(7)
    common = rng.normal(0, 10, sum(SIZES))
    return np.clip(np.rint(common + rng.normal(0, 8, (count, sum(SIZES)))), -127, 127).astype(np.int8)


async def site(gateway: GatewayHarness, matrix: np.ndarray, **plan_settings: Any) -> tuple[Any, Any, dict[str, Any]]:
    """Send one row from each device; return plan, hash and the updates by device."""
    names = [f"d-{number:02d}" for number in range(len(matrix))]
    gateway.present(*names)
    plan, hash = gateway.open_round(**plan_settings)
    updates = {}
    for name, row in zip(names, matrix, strict=True):
        updates[name] = gateway.fleet.update(name, plan, hash, body=gateway.fleet.body(row))
        gateway.update(name, updates[name])
    await gateway.quiet()
    gateway.timer(120_000)
    await gateway.quiet()
    return plan, hash, updates


async def revealed(gateway: GatewayHarness, hash: Any) -> np.ndarray:
    header, proposal = gateway.proposals()[-1]
    members = [parse_header(each).fields.message_id for each in proposal.headers]
    gateway.commit(gateway.fleet.commit(hash, header.hash, members, gateway=gateway.name))
    await gateway.quiet()
    _, reveal = gateway.reveals()[-1]
    return decode_words(reveal.words, gateway.fleet.ring, count=len(members)).values()


async def test_an_update_with_an_outlying_norm_is_left_out_and_named(gateway: GatewayHarness) -> None:
    matrix = honest(9)
    matrix[3] = 127
    _, hash, updates = await site(gateway, matrix)
    _, proposal = gateway.proposals()[-1]
    assert list(proposal.outliers) == ["d-03"]
    assert proposal.outliers["d-03"] > 6.0
    assert proposal.rejected == {RejectReason.OUTLIER: 1}
    assert updates["d-03"].header.encode() not in proposal.headers
    assert np.array_equal(await revealed(gateway, hash), np.delete(matrix, 3, axis=0).sum(axis=0, dtype=np.int64))


@pytest.mark.long_cases
@pytest.mark.parametrize("rule", [Robust.TRIMMED_MEAN, Robust.MEDIAN])
@pytest.mark.parametrize("on_disk", [False, True])
async def test_robust_aggregation_rule_replaces_the_plain_sum(
    gateway: GatewayHarness, rule: Robust, on_disk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if on_disk:
        monkeypatch.setattr(plain, "_MAX_IN_MEMORY_MATRIX_BYTES", 0)
    matrix = honest(7)
    matrix[5] = -3 * matrix[5]
    _, hash, _ = await site(gateway, matrix, robust=rule)
    assert len(gateway.proposals()[-1][1].headers) == 7
    assert np.array_equal(await revealed(gateway, hash), robust.robust_sum(matrix, rule))


async def test_outlier_exclusion_is_unchanged_by_a_restart(gateway: GatewayHarness) -> None:
    matrix = honest(9)
    matrix[3] = 127
    names = [f"d-{number:02d}" for number in range(9)]
    gateway.present(*names)
    plan, hash = gateway.open_round()
    for name, row in zip(names, matrix, strict=True):
        gateway.update(name, gateway.fleet.update(name, plan, hash, body=gateway.fleet.body(row)))
    await gateway.quiet()
    await gateway.crash()
    await gateway.start()
    await gateway.quiet()
    gateway.timer(120_000)
    await gateway.quiet()
    assert list(gateway.proposals()[-1][1].outliers) == ["d-03"]
    await gateway.crash()
    await gateway.start()
    await gateway.quiet()
    assert np.array_equal(await revealed(gateway, hash), np.delete(matrix, 3, axis=0).sum(axis=0, dtype=np.int64))


def open_without(gateway: GatewayHarness, *devices: str, round: int = 1) -> tuple[Any, Any]:
    listed = encode_quarantine(devices)
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.QUARANTINE), listed)
    return gateway.open_round(round, eligibility=Eligibility(quarantine=quarantine_digest(listed)))


async def test_quarantined_device_is_notified_not_awaited_and_its_update_rejected(gateway: GatewayHarness) -> None:
    gateway.present("d-0", "d-1")
    plan, hash = open_without(gateway, "d-1", "d-2")
    gateway.present("d-2")
    await gateway.quiet()
    told = {name: [(each.header, each.reason) for each in gateway.receipts(name)] for name in ("d-0", "d-1", "d-2")}
    assert told == {"d-0": [], "d-1": [(hash, "quarantined")], "d-2": [(hash, "quarantined")]}
    assert gateway.round().devices.expected() == {"d-0"}
    await gateway.crash()
    await gateway.start()
    update = gateway.fleet.update("d-1", plan, hash, body=gateway.fleet.body(honest(1)[0]))
    gateway.update("d-1", update)
    await gateway.quiet()
    assert [each.reason for each in gateway.receipts("d-1") if each.message_id == update.id] == ["quarantined"]
    assert gateway.below.on(gateway.site.broadcast(Broadcast.QUARANTINE))[-1] == encode_quarantine(("d-1", "d-2"))


async def test_a_plan_waits_for_the_quarantine_list_that_it_names(gateway: GatewayHarness) -> None:
    topic, listed = gateway.upstream.broadcast(Broadcast.QUARANTINE), encode_quarantine(("d-1",))
    gateway.present("d-0", "d-1")
    gateway.open_round(eligibility=Eligibility(quarantine=quarantine_digest(listed)))
    gateway.receiver.receive(topic, encode_quarantine(("d-0",)))
    assert gateway.machine.last_round == 0
    gateway.receiver.receive(topic, listed)
    assert gateway.round().devices.expected() == {"d-0"}


async def test_forged_quarantine_lists_do_not_displace_the_one_in_use(gateway: GatewayHarness) -> None:
    for number in range(1, 6):
        plan, _ = open_without(gateway, f"d-{number}", round=number)
        await gateway.quiet()
    for number in range(10):
        gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.QUARANTINE), b"forged %d" % number)
    gateway.open_round(6, eligibility=plan.eligibility)
    assert gateway.machine.last_round == 6


@pytest.mark.parametrize("forged", [b"", b"garbage"])
async def test_unsigned_payload_does_not_displace_a_waiting_plan(gateway: GatewayHarness, forged: bytes) -> None:
    listed = encode_quarantine(("d-1",))
    gateway.open_round(eligibility=Eligibility(quarantine=quarantine_digest(listed)))
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.PLAN), forged)
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.QUARANTINE), listed)
    assert gateway.machine.last_round == 1


async def test_plan_size_is_independent_of_the_quarantine_list_length(gateway: GatewayHarness) -> None:
    gateway.present("d-0")
    for number, count in ((1, 1), (2, 1000)):
        open_without(gateway, *(f"other-{each}" for each in range(count)), round=number)
        await gateway.quiet()
    few, many = (parse_header(raw).fields for raw in gateway.below.on(gateway.site.broadcast(Broadcast.PLAN)))
    assert few.raw_size == many.raw_size
    assert Broadcast.QUARANTINE not in DEVICE_BROADCASTS
    assert not gateway.receipts("d-0")


async def test_outlier_detection_ignores_batch_norm_statistics(gateway: GatewayHarness) -> None:
    matrix = honest(9)
    matrix[3, 60:] = np.where(matrix[3, 60:] > 0, -127, 127)
    quantization = replace(gateway.fleet.plan()[0].train.quantization, statistics=(1,))
    _, hash, _ = await site(gateway, matrix, quantization=quantization)
    assert not gateway.proposals()[-1][1].outliers
    assert np.array_equal(await revealed(gateway, hash), matrix.sum(axis=0, dtype=np.int64))


async def test_outlier_that_arrived_before_a_restart_is_still_left_out(gateway: GatewayHarness) -> None:
    matrix = honest(9)
    matrix[3] = 127
    names = [f"d-{number:02d}" for number in range(9)]
    gateway.present(*names, "straggler")
    plan, hash = gateway.open_round()
    for name, row in zip(names, matrix, strict=True):
        gateway.update(name, gateway.fleet.update(name, plan, hash, body=gateway.fleet.body(row)))
    await gateway.quiet()
    assert not gateway.proposals()
    await gateway.crash()
    await gateway.start()
    gateway.timer(120_000)
    await gateway.quiet()
    assert list(gateway.proposals()[-1][1].outliers) == ["d-03"]
