"""Messages that break the rules: each is rejected and counted with its own reason, and changes nothing."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.compression import compress, decompress
from fleetfed.shared.wire.envelope import Digest, MessageKind
from fleetfed.shared.wire.messages import MemberState, Plan, Receipt
from fleetfed.shared.wire.revocations import revoked_header, short_list
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb

DEVICE = "d-evil"


class Scene:
    """A round in which an honest device has answered and another has not."""

    def __init__(self, gateway: GatewayHarness, plan: Plan, hash: Digest) -> None:
        self.gateway, self.plan, self.hash = gateway, plan, hash
        self.before = gateway.facts()
        self.counts = gateway.rejections.snapshot()

    async def rejected(
        self, reason: RejectReason, *, receipt: bool = True, device: str = DEVICE, times: int = 1
    ) -> None:
        """Assert that this was counted and answered since the scene was set, and that nothing changed."""
        gateway = self.gateway
        await gateway.quiet()
        assert gateway.facts() == self.before
        counts = gateway.rejections.snapshot()
        assert counts == {**self.counts, str(reason): self.counts.get(str(reason), 0) + times}
        assert [answer.reason for answer in gateway.receipts(device)] == ([reason] * times if receipt else [])


@pytest.fixture
async def scene(gateway: GatewayHarness) -> Scene:
    # The third says nothing, so that the round stays open whatever becomes of the second.
    gateway.present("d-good", DEVICE, "d-silent")
    plan, hash = gateway.open_round()
    gateway.update("d-good", gateway.fleet.update("d-good", plan, hash))
    await gateway.quiet()
    assert gateway.receipts("d-good")[0].reason is None
    return Scene(gateway, plan, hash)


async def test_valid_update_is_accepted(scene: Scene) -> None:
    gateway = scene.gateway
    gateway.update(DEVICE, gateway.fleet.update(DEVICE, scene.plan, scene.hash, number=1))
    await gateway.quiet()
    assert gateway.receipts(DEVICE)[0].reason is None
    assert gateway.facts() != scene.before


async def test_truncated_update_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    for frame in split(message.id, message.encode()[:-5]):
        scene.gateway.receiver.receive(scene.gateway.site.up(MemberKind.DEVICE, DEVICE, Verb.UPDATE), frame)
    await scene.rejected(RejectReason.TRUNCATED, receipt=False)


async def test_chunk_with_a_truncated_frame_header_is_rejected(scene: Scene) -> None:
    scene.gateway.receiver.receive(scene.gateway.site.up(MemberKind.DEVICE, DEVICE, Verb.UPDATE), b"FFC1\0")
    await scene.rejected(RejectReason.TRUNCATED, receipt=False)


async def test_update_with_trailing_bytes_is_rejected_as_malformed(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    for frame in split(message.id, message.encode() + b"more"):
        scene.gateway.receiver.receive(scene.gateway.site.up(MemberKind.DEVICE, DEVICE, Verb.UPDATE), frame)
    await scene.rejected(RejectReason.MALFORMED, receipt=False)


async def test_update_above_the_protocol_size_limit_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    fields = replace(message.header.fields, body_size=limits.MAX_UPDATE_BYTES + 1, raw_size=limits.MAX_UPDATE_BYTES + 1)
    header = replace(message.header, fields=fields, signed=fields.encode() + message.header.extension)
    scene.gateway.update(DEVICE, SignedMessage(header, message.body))
    await scene.rejected(RejectReason.TOO_LARGE, receipt=False)


async def test_update_larger_than_the_plan_allows_is_rejected(scene: Scene) -> None:
    body = secrets.token_bytes(200_000)
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, body=body))
    await scene.rejected(RejectReason.TOO_LARGE)


async def test_update_with_an_excessive_uncompressed_size_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(
        DEVICE, scene.plan, scene.hash, body=compress(bytes(10_000_000)), raw_size=10_000_000, compressed=True
    )
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.TOO_LARGE)


async def test_update_with_an_invalid_signature_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    broken = bytes([message.header.signature[0] ^ 1]) + message.header.signature[1:]
    scene.gateway.update(DEVICE, SignedMessage(replace(message.header, signature=broken), message.body))
    await scene.rejected(RejectReason.BAD_SIGNATURE, receipt=False)


async def test_header_modified_after_signing_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    fields = replace(message.header.fields, expires_at=0)
    header = replace(message.header, fields=fields, signed=fields.encode() + message.header.extension)
    scene.gateway.update(DEVICE, SignedMessage(header, message.body))
    await scene.rejected(RejectReason.BAD_SIGNATURE, receipt=False)


async def test_update_certified_by_another_authority_is_rejected(scene: Scene) -> None:
    stranger = SignedFleet()
    scene.gateway.update(DEVICE, stranger.update(DEVICE, scene.plan, scene.hash))
    await scene.rejected(RejectReason.BAD_CERTIFICATE, receipt=False)


async def test_update_from_another_fleet_is_rejected(scene: Scene) -> None:
    other = SignedFleet(name="other", authority=scene.gateway.fleet.authority)
    scene.gateway.update(DEVICE, other.update(DEVICE, scene.plan, scene.hash))
    await scene.rejected(RejectReason.WRONG_FLEET, receipt=False)


async def test_update_from_another_site_is_rejected(scene: Scene) -> None:
    scene.gateway.update("d-south", scene.gateway.fleet.update("d-south", scene.plan, scene.hash, site="south"))
    await scene.rejected(RejectReason.WRONG_SITE, device="d-south")


async def test_update_signed_by_a_gateway_is_rejected_as_wrong_role(scene: Scene) -> None:
    fleet = scene.gateway.fleet
    fleet.identity(DEVICE, Role.GATEWAY, "south")
    scene.gateway.update(DEVICE, fleet.update(DEVICE, scene.plan, scene.hash))
    await scene.rejected(RejectReason.WRONG_ROLE, receipt=False)


async def test_update_on_the_topic_of_another_device_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update("d-other", scene.plan, scene.hash)
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.WRONG_SENDER, receipt=False)


async def test_update_from_a_revoked_device_is_rejected(scene: Scene) -> None:
    fleet = scene.gateway.fleet
    message = fleet.update(DEVICE, scene.plan, scene.hash)
    serial = fleet.identity(DEVICE, Role.DEVICE, "north").certificate.serial
    topic = scene.gateway.upstream.broadcast(Broadcast.REVOKED)
    scene.gateway.receiver.receive(topic, fleet.revocations(2, (serial,)))
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.REVOKED, receipt=False)


async def test_only_the_revoked_device_is_notified_and_again_on_its_next_presence(gateway: GatewayHarness) -> None:
    gateway.present("d-good", serial=6)
    gateway.present(DEVICE, serial=7)
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), gateway.fleet.revocations(2, (7,)))
    gateway.present(DEVICE, serial=7)
    await gateway.quiet()
    assert [(each.reason, each.header) for each in gateway.receipts(DEVICE)] == [("revoked", revoked_header(7, 2))] * 2
    assert not gateway.receipts("d-good")


async def test_gateway_rejects_the_short_revocation_list_as_truncated(gateway: GatewayHarness) -> None:
    short = short_list(gateway.fleet.revocations(2, (7,)))
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), short)
    assert gateway.rejections.snapshot() == {"truncated": 1}


async def test_a_round_does_not_wait_for_a_revoked_device(gateway: GatewayHarness) -> None:
    serial = gateway.fleet.identity(DEVICE, Role.DEVICE, "north").certificate.serial
    topic = gateway.upstream.broadcast(Broadcast.REVOKED)
    gateway.present("d-good")
    gateway.present(DEVICE, serial=serial)
    plan, hash = gateway.open_round()
    gateway.update("d-good", gateway.fleet.update("d-good", plan, hash))
    await gateway.quiet()
    assert gateway.proposals() == []
    gateway.receiver.receive(topic, gateway.fleet.revocations(2, (serial,)))
    await gateway.quiet()
    assert len(gateway.proposals()[0][1].headers) == 1
    gateway.end_round(1, hash)
    # What the broker retained of it, on a new connection.
    gateway.present(DEVICE, serial=serial)
    plan, hash = gateway.open_round(2)
    gateway.update("d-good", gateway.fleet.update("d-good", plan, hash))
    await gateway.quiet()
    assert len(gateway.proposals()) == 2


@pytest.mark.parametrize("state", [MemberState.READY, MemberState.SLEEPING])
async def test_new_gateway_does_not_await_a_device_with_an_expired_certificate(
    gateway: GatewayHarness, state: MemberState
) -> None:
    # No list names it any more, and its broker keeps its last word forever.
    gateway.present(DEVICE, state=state, serial=12345, until=gateway.fleet.now - 1)
    gateway.present("d-good", until=gateway.fleet.now)
    plan, hash = gateway.open_round()
    gateway.update("d-good", gateway.fleet.update("d-good", plan, hash))
    await gateway.quiet()
    assert len(gateway.proposals()) == 1
    assert [name for name, _ in gateway.machine.members.states(MemberKind.DEVICE)] == ["d-good"]


async def test_will_with_an_outdated_certificate_expiry_does_not_remove_the_device(gateway: GatewayHarness) -> None:
    gateway.present(DEVICE, until=gateway.fleet.now + 1000)
    gateway.present(DEVICE, state=MemberState.LOST, until=gateway.fleet.now - 1)
    assert gateway.machine.members.state(MemberKind.DEVICE, DEVICE) is MemberState.LOST


async def test_a_revoked_device_that_hides_its_certificate_is_waited_for_until_it_sends(
    gateway: GatewayHarness,
) -> None:
    gateway.present("d-good")
    gateway.present(DEVICE, serial=12345)
    plan, hash = gateway.open_round()
    message = gateway.fleet.update(DEVICE, plan, hash)
    serial = gateway.fleet.identity(DEVICE, Role.DEVICE, "north").certificate.serial
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), gateway.fleet.revocations(2, (serial,)))
    gateway.update("d-good", gateway.fleet.update("d-good", plan, hash))
    await gateway.quiet()
    assert gateway.proposals() == []
    gateway.update(DEVICE, message)
    await gateway.quiet()
    assert len(gateway.proposals()[0][1].headers) == 1


@pytest.mark.parametrize("own", [False, True], ids=["another fleet's", "its own"])
async def test_untrusted_certificate_ends_the_wait_only_if_it_matches_the_presence(
    gateway: GatewayHarness, own: bool
) -> None:
    stranger = SignedFleet()
    end = stranger.identity(DEVICE, Role.DEVICE, "north").certificate.not_after
    gateway.present("d-good")
    gateway.present(DEVICE, until=end if own else end + 1)
    plan, hash = gateway.open_round()
    gateway.update("d-good", gateway.fleet.update("d-good", plan, hash))
    gateway.update(DEVICE, stranger.update(DEVICE, plan, hash))
    await gateway.quiet()
    assert gateway.rejections.snapshot() == {"bad_certificate": 1}
    assert bool(gateway.proposals()) is own


async def test_older_revocation_list_does_not_reinstate_a_device(scene: Scene) -> None:
    fleet = scene.gateway.fleet
    message = fleet.update(DEVICE, scene.plan, scene.hash)
    serial = fleet.identity(DEVICE, Role.DEVICE, "north").certificate.serial
    topic = scene.gateway.upstream.broadcast(Broadcast.REVOKED)
    old, new = fleet.revocations(2, ()), fleet.revocations(3, (serial,))
    scene.gateway.receiver.receive(topic, new)
    scene.gateway.receiver.receive(topic, old)
    assert scene.gateway.rejections.snapshot() == {"replayed": 1}
    scene.counts = scene.gateway.rejections.snapshot()
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.REVOKED, receipt=False)


async def test_expired_update_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, lifetime=1000)
    scene.gateway.fleet.now += 1001
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.EXPIRED)


async def test_update_with_an_expired_certificate_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, lifetime=0)
    # The round closes as well, by its deadline, and that is not what this is about.
    scene.gateway.timer(20 * 366 * 86_400_000)
    await scene.gateway.quiet()
    scene.before = scene.gateway.facts()
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.EXPIRED_CERTIFICATE, receipt=False)


async def test_update_for_another_round_is_rejected(scene: Scene) -> None:
    other, message = scene.gateway.fleet.plan(7)
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, other, message.header.hash))
    await scene.rejected(RejectReason.WRONG_ROUND)


async def test_update_for_another_plan_of_the_round_is_rejected(scene: Scene) -> None:
    other, message = scene.gateway.fleet.plan(1, quorum=0.5)
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, other, message.header.hash))
    await scene.rejected(RejectReason.WRONG_PLAN)


async def test_update_whose_header_round_differs_from_its_plan_is_rejected(scene: Scene) -> None:
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, round=2))
    await scene.rejected(RejectReason.WRONG_ROUND)


async def test_update_trained_on_another_model_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, model_sha256=bytes(32))
    scene.gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.WRONG_MODEL)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "change",
    [
        {"dimension": 2**32 - 1},
        {"dimension": 0},
        {"meta_words": 2**32 - 1},
        {"bits": 16},
        {"lane_bits": 64},
        {"mode": 1},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_update_with_invalid_dimensions_is_rejected_as_wrong_shape(scene: Scene, change: dict[str, Any]) -> None:
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, **change))
    await scene.rejected(RejectReason.WRONG_SHAPE)


async def test_update_from_an_unselected_device_is_rejected(gateway: GatewayHarness) -> None:
    gateway.present(DEVICE)
    plan, hash = gateway.open_round(fraction=0.0)
    await gateway.quiet()
    before = gateway.facts()
    gateway.update(DEVICE, gateway.fleet.update(DEVICE, plan, hash))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.receipts(DEVICE)[0].reason is RejectReason.NOT_SELECTED
    assert gateway.rejections.snapshot() == {"not_selected": 1}


async def test_body_modified_after_signing_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    other = bytes([message.body[0] ^ 1]) + message.body[1:]
    scene.gateway.update(DEVICE, SignedMessage(message.header, other))
    await scene.rejected(RejectReason.BODY_MISMATCH)


async def test_decompression_bomb_is_rejected(scene: Scene) -> None:
    bomb = (1).to_bytes(8, "little") + compress(bytes(1_000_000), level=19)
    assert len(bomb) < 150
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, body=bomb))
    await scene.rejected(RejectReason.DECOMPRESSION)


async def test_update_with_a_corrupt_compressed_frame_is_rejected(scene: Scene) -> None:
    good = scene.gateway.fleet.body(scene.gateway.fleet.values(1))
    body = good[:8] + bytes(len(good) - 8)
    scene.gateway.update(DEVICE, scene.gateway.fleet.update(DEVICE, scene.plan, scene.hash, body=body))
    await scene.rejected(RejectReason.DECOMPRESSION)


async def test_update_with_values_outside_the_plan_range_is_rejected(scene: Scene) -> None:
    fleet = scene.gateway.fleet
    values = np.full(sum(fleet.sizes), 1000, dtype=np.int16)
    scene.gateway.update(DEVICE, fleet.update(DEVICE, scene.plan, scene.hash, body=fleet.body(values, limit=1000)))
    await scene.rejected(RejectReason.OUT_OF_RANGE)


async def test_update_with_a_weight_above_the_plan_cap_is_rejected(scene: Scene) -> None:
    fleet = scene.gateway.fleet
    heavy = SignedFleet(authority=fleet.authority)
    body = heavy.body(heavy.values(1), weight=100)
    peak, frame = body[:8], body[8:]
    raw = bytearray(decompress(frame, size=len_raw(heavy)))
    raw[8:16] = (10**6).to_bytes(8, "little")
    scene.gateway.update(DEVICE, fleet.update(DEVICE, scene.plan, scene.hash, body=peak + compress(bytes(raw))))
    await scene.rejected(RejectReason.OUT_OF_RANGE)


def len_raw(fleet: SignedFleet) -> int:
    """Return the decompressed size in bytes of a body with peak 1: five values to a byte behind the meta words."""
    return 8 * fleet.ring.meta.words + -(-sum(fleet.sizes) // 5)


async def test_second_different_update_from_a_device_is_rejected_as_duplicate(scene: Scene) -> None:
    gateway = scene.gateway
    gateway.update("d-good", gateway.fleet.update("d-good", scene.plan, scene.hash, number=5))
    await gateway.quiet()
    assert gateway.facts() == scene.before
    assert [answer.reason for answer in gateway.receipts("d-good")] == [None, RejectReason.DUPLICATE]
    assert gateway.receipts("d-good")[1].detail == "another update from this device was already accepted"
    assert gateway.rejections.snapshot() == {"duplicate": 1}


async def test_a_replayed_update_gets_the_same_receipt_and_counts_once(gateway: GatewayHarness) -> None:
    gateway.present(DEVICE, "d-other")
    plan, hash = gateway.open_round()
    message = gateway.fleet.update(DEVICE, plan, hash)
    gateway.update(DEVICE, message)
    await gateway.quiet()
    before = gateway.facts()
    for _ in range(3):
        gateway.update(DEVICE, message)
    await gateway.quiet()
    assert gateway.facts() == before
    assert len(set(gateway.below.on(gateway.site.down(MemberKind.DEVICE, DEVICE, Verb.RECEIPT)))) == 1
    assert len(gateway.receipts(DEVICE)) == 4
    assert gateway.rejections.snapshot() == {}


async def test_update_for_the_previous_round_is_rejected_as_late(scene: Scene) -> None:
    gateway = scene.gateway
    old = gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    gateway.open_round(2)
    scene.before = gateway.facts()
    await gateway.quiet()
    scene.before = gateway.facts()
    gateway.update(DEVICE, old)
    await scene.rejected(RejectReason.LATE)


async def test_update_after_the_deadline_is_rejected_as_late(scene: Scene) -> None:
    gateway = scene.gateway
    message = gateway.fleet.update(DEVICE, scene.plan, scene.hash)
    gateway.timer(60_000)
    await gateway.quiet()
    scene.before = gateway.facts()
    gateway.update(DEVICE, message)
    await scene.rejected(RejectReason.LATE)


async def test_update_beyond_the_cohort_size_is_rejected_as_cohort_full(gateway: GatewayHarness) -> None:
    gateway.present("d-a", "d-b")
    plan, hash = gateway.open_round(cohort=2)
    gateway.present(DEVICE)
    for name in ("d-a", "d-b"):
        gateway.update(name, gateway.fleet.update(name, plan, hash))
    await gateway.quiet()
    before = gateway.facts()
    gateway.update(DEVICE, gateway.fleet.update(DEVICE, plan, hash))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.receipts(DEVICE)[0].reason is RejectReason.COHORT_FULL
    assert gateway.rejections.snapshot() == {"cohort_full": 1}


@pytest.mark.long
async def test_partial_messages_cannot_exceed_the_memory_budget(fleet: SignedFleet, tmp_path: Path) -> None:
    fleet.sizes = (400_000,)
    fleet.bits = 16
    gateway = GatewayHarness(fleet, tmp_path / "state")
    gateway.budget = 900_000
    await gateway.start()
    plan, hash = gateway.open_round()
    body = secrets.token_bytes(400_000)
    for name in ("d-1", "d-2", "d-3"):
        message = fleet.update(name, plan, hash, body=body)
        gateway.receiver.receive(
            gateway.site.up(MemberKind.DEVICE, name, Verb.UPDATE), split(message.id, message.encode())[0]
        )
    await gateway.quiet()
    assert gateway.receiver._updates.reserved < gateway.budget
    assert [answer.reason for answer in gateway.receipts("d-3")] == [RejectReason.OVERLOADED]
    assert gateway.rejections.snapshot() == {"overloaded": 1}
    gateway.end_round(1, hash)
    assert gateway.receiver._updates.reserved == 0
    await gateway.close()


def planned(fleet: SignedFleet) -> tuple[Plan, Any]:
    plan, message = fleet.plan(1)
    return plan, message.header.hash


async def test_update_is_rejected_as_overloaded_when_the_journal_is_full(fleet: SignedFleet, tmp_path: Path) -> None:
    gateway = GatewayHarness(fleet, tmp_path / "state")
    size = fleet.update("d-1", *planned(fleet)).header.message_size
    gateway.context = replace(gateway.context, journal_limit_bytes=2 * size + 10)
    await gateway.start()
    gateway.present("d-1", "d-2", "d-3")
    plan, hash = gateway.open_round()
    for name in ("d-1", "d-2", "d-3"):
        gateway.update(name, fleet.update(name, plan, hash))
    await gateway.quiet()
    reasons = [gateway.receipts(name)[0].reason for name in ("d-1", "d-2", "d-3")]
    assert reasons == [None, None, RejectReason.OVERLOADED]
    await gateway.close()


async def test_plan_not_signed_by_the_coordinator_is_rejected(gateway: GatewayHarness) -> None:
    plan, _ = gateway.fleet.plan(1)
    forged = gateway.fleet.signer("g-other", Role.GATEWAY, "other").sign(MessageKind.PLAN, plan, now=gateway.fleet.now)
    before = gateway.facts()
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.PLAN), forged.encode())
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"wrong_role": 1}


async def test_plan_of_an_earlier_round_is_rejected_as_replayed(gateway: GatewayHarness) -> None:
    _, old = gateway.fleet.plan(1)
    gateway.open_round(2)
    await gateway.quiet()
    before = gateway.facts()
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.PLAN), old.encode())
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"replayed": 1}


async def test_second_plan_for_the_same_round_is_rejected_as_conflict(gateway: GatewayHarness) -> None:
    gateway.open_round(2)
    await gateway.quiet()
    before = gateway.facts()
    gateway.open_round(2, quorum=0.5)
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"conflict": 1}


async def test_plan_whose_lanes_could_overflow_is_rejected(gateway: GatewayHarness) -> None:
    gateway.fleet.lane_bits = 8
    gateway.open_round(1, cohort=1000)
    await gateway.quiet()
    assert gateway.machine.round is None
    assert gateway.rejections.snapshot() == {"wrong_shape": 1}


@pytest.mark.long
async def test_decline_flood_is_rate_limited_without_affecting_other_devices(scene: Scene) -> None:
    gateway = scene.gateway
    decline = gateway.fleet.decline(DEVICE, scene.plan, scene.hash)
    for _ in range(5000):
        gateway.receiver.receive(gateway.site.up(MemberKind.DEVICE, DEVICE, Verb.DECLINE), decline.encode())
    await gateway.quiet()
    reasons = [answer.reason for answer in gateway.receipts(DEVICE)]
    assert reasons.count(RejectReason.OVERLOADED) == 1
    assert len(reasons) <= MAX_BURST_MESSAGES + 2
    assert gateway.rejections.snapshot()["overloaded"] >= 5000 - MAX_BURST_MESSAGES - 1
    gateway.update("d-silent", gateway.fleet.update("d-silent", scene.plan, scene.hash, number=2))
    await gateway.quiet()
    assert gateway.receipts("d-silent")[0].reason is None


async def test_member_whose_disconnect_was_rate_limited_does_not_stay_ready(gateway: GatewayHarness) -> None:
    gateway.present("d-good")
    for _ in range(MAX_BURST_MESSAGES + 10):
        gateway.present(DEVICE)
    gateway.present(DEVICE, state=MemberState.DISCONNECTED)
    assert gateway.machine.members.state(MemberKind.DEVICE, DEVICE) is not MemberState.READY


async def test_rate_limited_member_is_restored_after_its_flood_ends(gateway: GatewayHarness) -> None:
    for _ in range(MAX_BURST_MESSAGES + 10):
        gateway.present(DEVICE)
    assert gateway.machine.members.state(MemberKind.DEVICE, DEVICE) is None
    gateway.fleet.now += 20_000
    gateway.present("d-good")
    assert gateway.machine.members.state(MemberKind.DEVICE, DEVICE) is MemberState.READY


async def test_garbage_payloads_on_any_topic_leave_the_state_unchanged(gateway: GatewayHarness) -> None:
    before = gateway.facts()
    topics = [
        gateway.site.up(MemberKind.DEVICE, "d-1", verb) for verb in (Verb.UPDATE, Verb.DECLINE, Verb.STATE, Verb.NEED)
    ]
    topics += [
        gateway.site.up(MemberKind.GATEWAY, "g-1", verb) for verb in (Verb.PROPOSE, Verb.REVEAL, Verb.DEVICE_COUNT)
    ]
    topics += [gateway.upstream.broadcast(what) for what in Broadcast]
    topics += [gateway.upstream.down(MemberKind.GATEWAY, "g-north", verb) for verb in (Verb.RECEIPT, Verb.COMMIT)]
    topics += ["", "x", "ff1/demo/north/d/d-1/up/nothing", "ff1/other/north/b/plan", "ff1/demo/west/b/plan"]
    for topic in topics:
        for payload in (b"\xff", b"FFM1", b"FFC1" + bytes(24), secrets.token_bytes(300)):
            gateway.receiver.receive(topic, payload)
    await gateway.quiet()
    assert gateway.facts() == before
    # The coordinator's status, its trust metadata and what the node above cosigns for its own devices may go unread.
    # A quarantine list is read only when a plan names it, and the bulletin and the short lists only by devices.
    # Only the coordinator reads its retained decisions.
    unread = len((Broadcast.STATUS, Broadcast.TRUST, Broadcast.COSIGN, Broadcast.QUARANTINE, Broadcast.REVOKED_SHORT))
    unread += len((Broadcast.BULLETIN, Broadcast.RESULTS_SHORT, Broadcast.DECISIONS))
    assert sum(gateway.rejections.snapshot().values()) >= 4 * (len(topics) - unread)


async def test_update_reusing_the_message_id_of_another_device_is_rejected(scene: Scene) -> None:
    gateway, taken = scene.gateway, next(iter(scene.gateway.round().record.accepted.values())).message_id
    gateway.fleet.signer(DEVICE)._randomness = lambda size: taken
    gateway.update(DEVICE, gateway.fleet.update(DEVICE, scene.plan, scene.hash, number=1))
    await scene.rejected(RejectReason.CONFLICT)
    gateway.machine.validate()


async def test_proposal_with_an_excessive_uncompressed_size_is_rejected(scene: Scene) -> None:
    signer = scene.gateway.fleet.signer("g-below", Role.GATEWAY, "below")
    bomb = signer.sign(MessageKind.PROPOSE, bytes(10_000_000), now=scene.gateway.fleet.now, round=1)
    scene.gateway.say(MemberKind.GATEWAY, "g-below", Verb.PROPOSE, bomb)
    await scene.gateway.quiet()
    assert [answer.reason for answer in scene.gateway.receipts("g-below", MemberKind.GATEWAY)] == [
        RejectReason.TOO_LARGE
    ]


async def test_receipt_that_overtakes_the_trust_metadata_with_its_signer_still_tells_the_time(
    gateway: GatewayHarness, fleet: SignedFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install_current_trust(_bundle: bytes) -> bool:
        gateway.verifier.install(current)
        return True

    current = fleet.trust.trust
    gateway.verifier.install(replace(current, coordinators=frozenset()))
    times = []
    monkeypatch.setattr(gateway.receiver, "_on_receipt", lambda _header, issued_at: times.append(issued_at))
    monkeypatch.setattr(gateway.receiver, "_on_trust_metadata", install_current_trust)
    receipt = fleet.coordinator.sign(
        MessageKind.RECEIPT, Receipt(message_id=bytes(16), header=bytes(32)), now=fleet.now
    )
    gateway.receiver.receive(gateway.upstream.down(MemberKind.GATEWAY, gateway.name, Verb.RECEIPT), receipt.encode())
    assert times == []
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.TRUST), fleet.trust.bundle)
    assert times == [fleet.now]
