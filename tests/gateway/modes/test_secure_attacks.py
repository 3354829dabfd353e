"""Covers attacks with masked updates: none is accepted."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.masked_gateway_round import MaskedGatewayRound
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.secure import masking
from fleetfed.shared.secure.box import SealSecret, encrypt
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.chunks import split as chunks
from fleetfed.shared.wire.envelope import HeaderFields
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb
from fleetfed.shared.wire.update import EXTENSION_BYTES, PLAIN_MODE_CODE, SEALED_KEY_BYTES

EVIL = "d-evil"


class Scene:
    """An open secure round in which two honest devices have answered."""

    def __init__(self, site: MaskedGatewayRound) -> None:
        self.site, self.gateway = site, site.gateway
        self.before = self.gateway.facts()

    def update(self, device: str = EVIL, **changes: Any) -> SignedMessage:
        """Return an update of the hostile device."""
        return self.site.update(device, **{"number": 3, **changes})

    async def rejected(
        self, message: SignedMessage, reason: RejectReason, *, receipt: bool = True, device: str = EVIL
    ) -> None:
        """Send an update, and assert that it was rejected for this reason."""
        gateway = self.gateway
        counts, receipts = gateway.rejections.snapshot(), len(gateway.receipts(device))
        gateway.update(device, message)
        await gateway.quiet()
        assert gateway.facts() == self.before
        assert gateway.rejections.snapshot() == {**counts, str(reason): counts.get(str(reason), 0) + 1}
        assert [answer.reason for answer in gateway.receipts(device)[receipts:]] == ([reason] if receipt else [])


@pytest.fixture
async def scene(gateway: GatewayHarness) -> Scene:
    gateway.present(EVIL, "d-silent")
    site = await MaskedGatewayRound(gateway, 2).open()
    await site.answer()
    return Scene(site)


async def test_valid_masked_update_is_accepted(scene: Scene) -> None:
    scene.gateway.update(EVIL, scene.update())
    await scene.gateway.quiet()
    assert scene.gateway.receipts(EVIL)[0].reason is None
    assert scene.gateway.facts() != scene.before


# --- Who -------------------------------------------------------------------------------------------------------------


async def test_update_with_a_tampered_box_fails_signature_verification(scene: Scene) -> None:
    message = scene.update()
    extension = message.header.extension[:-1] + bytes([message.header.extension[-1] ^ 1])
    header = replace(message.header, extension=extension, signed=message.header.fields.encode() + extension)
    await scene.rejected(SignedMessage(header, message.body), RejectReason.BAD_SIGNATURE, receipt=False)


async def test_masked_update_certified_by_another_authority_is_rejected(scene: Scene) -> None:
    stranger = SignedFleet()
    message = stranger.secure_update(
        EVIL, scene.site.plan, scene.site.hash, gateway_key=scene.gateway.cosigns()[0].seal_key
    )
    await scene.rejected(message, RejectReason.BAD_CERTIFICATE, receipt=False)


async def test_masked_update_from_another_site_is_rejected(scene: Scene) -> None:
    message = scene.update("d-south", site="south")
    await scene.rejected(message, RejectReason.WRONG_SITE, device="d-south")


async def test_masked_update_from_a_revoked_device_is_rejected(scene: Scene) -> None:
    message = scene.update()
    serial = scene.gateway.fleet.identity(EVIL, Role.DEVICE, "north").certificate.serial
    revocations = scene.gateway.fleet.revocations(2, (serial,))
    scene.gateway.receiver.receive(scene.gateway.upstream.broadcast(Broadcast.REVOKED), revocations)
    await scene.rejected(message, RejectReason.REVOKED, receipt=False)


# --- Which plan ------------------------------------------------------------------------------------------------------


async def test_masked_update_for_another_plan_of_the_round_is_rejected(scene: Scene) -> None:
    plan, message = scene.gateway.fleet.plan(1, secure=scene.site.plan.secure, quorum=0.5)
    scene.site.plan, scene.site.hash = plan, message.header.hash
    await scene.rejected(scene.update(), RejectReason.WRONG_PLAN)


async def test_masked_update_trained_on_another_model_is_rejected(scene: Scene) -> None:
    await scene.rejected(scene.update(model_sha256=bytes(32)), RejectReason.WRONG_MODEL)


@pytest.mark.parametrize("change", [{"mode": PLAIN_MODE_CODE}, {"bits": 4}, {"lane_bits": 64}])
async def test_update_with_another_mode_or_ring_is_rejected(scene: Scene, change: dict[str, Any]) -> None:
    await scene.rejected(scene.update(**change), RejectReason.WRONG_SHAPE)


async def test_plain_update_in_a_secure_round_is_rejected(scene: Scene) -> None:
    message = scene.gateway.fleet.update(EVIL, scene.site.plan, scene.site.hash)
    await scene.rejected(message, RejectReason.WRONG_SHAPE)


async def test_masked_update_in_a_plain_round_is_rejected(gateway: GatewayHarness) -> None:
    gateway.present("d-0", EVIL)
    plan, hash = gateway.open_round()
    await gateway.quiet()
    before = gateway.facts()
    masked = replace(plan, secure=gateway.fleet.secure())
    key = gateway.fleet.seal(gateway.name).public
    gateway.update(EVIL, gateway.fleet.secure_update(EVIL, masked, hash, gateway_key=key))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.receipts(EVIL)[0].reason is RejectReason.WRONG_SHAPE


@pytest.mark.parametrize("boxes", [0, 1, 3])
async def test_update_with_the_wrong_number_of_boxes_is_rejected(scene: Scene, boxes: int) -> None:
    def change(_: HeaderFields, body: bytes, sealed: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
        return body, (*sealed, bytes(SEALED_KEY_BYTES))[:boxes]

    reason = RejectReason.MALFORMED if boxes > 2 else RejectReason.WRONG_SHAPE
    await scene.rejected(scene.update(change=change, boxes=boxes), reason)


# --- How often -------------------------------------------------------------------------------------------------------


async def test_second_masked_update_from_a_device_is_rejected_as_duplicate(scene: Scene) -> None:
    await scene.rejected(scene.update("d-0"), RejectReason.DUPLICATE, device="d-0")


async def test_resent_masked_update_counts_once_and_gets_the_same_receipt(scene: Scene) -> None:
    for _ in range(3):
        scene.gateway.update("d-0", scene.site.updates["d-0"])
        await scene.gateway.quiet()
    assert scene.gateway.facts() == scene.before
    topic = scene.gateway.site.down(MemberKind.DEVICE, "d-0", Verb.RECEIPT)
    assert len(set(scene.gateway.below.on(topic))) == 1


async def test_masked_update_reusing_the_message_id_of_another_device_is_rejected(scene: Scene) -> None:
    taken = scene.site.updates["d-0"].id
    scene.gateway.fleet.signer(EVIL)._randomness = lambda size: taken
    await scene.rejected(scene.update(), RejectReason.CONFLICT)


async def test_masked_update_replayed_by_another_device_is_rejected(scene: Scene) -> None:
    await scene.rejected(scene.site.updates["d-0"], RejectReason.WRONG_SENDER, receipt=False)


async def test_masked_update_for_an_earlier_round_is_rejected_as_late(scene: Scene) -> None:
    message = scene.update()
    scene.gateway.open_round(2, secure=scene.gateway.fleet.secure())
    await scene.gateway.quiet()
    scene.before = scene.gateway.facts()
    await scene.rejected(message, RejectReason.LATE)


# --- When ------------------------------------------------------------------------------------------------------------


async def test_masked_update_after_the_deadline_is_rejected_as_late(scene: Scene) -> None:
    message = scene.update()
    scene.gateway.timer(60_000)
    await scene.gateway.quiet()
    scene.before = scene.gateway.facts()
    await scene.rejected(message, RejectReason.LATE)


async def test_expired_masked_update_is_rejected(scene: Scene) -> None:
    message = scene.update(lifetime=1000)
    scene.gateway.fleet.now += 1001
    await scene.rejected(message, RejectReason.EXPIRED)


# --- What is in it ---------------------------------------------------------------------------------------------------


async def test_masked_body_modified_after_signing_is_rejected(scene: Scene) -> None:
    message = scene.update()
    await scene.rejected(
        SignedMessage(message.header, message.body[:-1] + bytes([message.body[-1] ^ 1])), RejectReason.BODY_MISMATCH
    )


Change = Callable[[HeaderFields, bytes, tuple[bytes, ...]], tuple[bytes, tuple[bytes, ...]]]


def _flipped_body(_: HeaderFields, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
    return bytes([body[0] ^ 1]) + body[1:], boxes


def _cut_tag(_: HeaderFields, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
    return body[:-16] + bytes(16), boxes


def _flipped_box(_: HeaderFields, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
    return body, (boxes[0][:-1] + bytes([boxes[0][-1] ^ 1]), *boxes[1:])


def _swapped_boxes(_: HeaderFields, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
    return body, (boxes[1], boxes[0])


def _of_another_header(header: HeaderFields, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
    other = masking.binding(replace(header, sequence=header.sequence + 1), bytes(EXTENSION_BYTES))
    return encrypt(memoryview(body[:-16]), secrets.token_bytes(32), other), boxes


def _nothing(_: HeaderFields, body: bytes, boxes: tuple[bytes, ...]) -> tuple[bytes, tuple[bytes, ...]]:
    return bytes(len(body)), tuple(bytes(SEALED_KEY_BYTES) for _ in boxes)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "change", [_flipped_body, _cut_tag, _flipped_box, _swapped_boxes, _of_another_header, _nothing]
)
async def test_signed_update_with_an_undecryptable_body_or_box_is_rejected(scene: Scene, change: Change) -> None:
    await scene.rejected(scene.update(change=change), RejectReason.BAD_BOX)


async def test_body_or_boxes_copied_from_another_device_are_rejected(scene: Scene) -> None:
    """n times the victim's vector would be n times the victim: whatever is copied is bound to the victim's header."""
    victim = scene.site.updates["d-0"]
    boxes = tuple(
        victim.header.extension[-2 * SEALED_KEY_BYTES :][i : i + SEALED_KEY_BYTES] for i in (0, SEALED_KEY_BYTES)
    )
    await scene.rejected(scene.update(change=lambda *_: (victim.body, boxes)), RejectReason.BAD_BOX)
    await scene.rejected(scene.update(change=lambda _, body, own: (victim.body, own)), RejectReason.BAD_BOX)
    await scene.rejected(scene.update(change=lambda _, body, own: (body, boxes)), RejectReason.BAD_BOX)


async def test_body_sealed_to_another_gateway_is_rejected(scene: Scene) -> None:
    other = SealSecret.from_bytes(secrets.token_bytes(32)).public
    await scene.rejected(scene.update(gateway_key=other), RejectReason.BAD_BOX)


async def test_body_sealed_to_the_key_of_another_round_is_rejected(gateway: GatewayHarness) -> None:
    first = await (await MaskedGatewayRound(gateway, 2).open()).answer()
    old = gateway.cosigns()[-1].seal_key
    gateway.end_round(1, first.hash)
    gateway.present(EVIL)
    site = await (await MaskedGatewayRound(gateway, 1, number=2).open()).answer()
    scene = Scene(site)
    assert gateway.cosigns()[-1].seal_key != old
    await scene.rejected(scene.update(gateway_key=old), RejectReason.BAD_BOX)


@pytest.mark.parametrize("words", [1, 10**4])
async def test_wrong_word_count_is_rejected_before_memory_is_reserved(scene: Scene, words: int) -> None:
    message = scene.update(words=np.zeros(words, dtype=np.uint64))
    first = chunks(message.id, message.encode())[0]
    scene.gateway.receiver.receive(scene.gateway.site.up(MemberKind.DEVICE, EVIL, Verb.UPDATE), first)
    assert scene.gateway.receiver._updates.reserved == 0
    await scene.gateway.quiet()
    assert scene.gateway.receipts(EVIL)[-1].reason is RejectReason.WRONG_SHAPE
    assert scene.gateway.facts() == scene.before
