"""What the device believes, byte by byte; `test_runtime` sends the same over a broker."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from fleetfed_testing.plans import flat_plan
from fleetfed_testing.signed_fleet import SignedFleet
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device.incoming.receiver import DeviceReceiver
from fleetfed.device.round import events
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.trust.verifier import Authority
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import (
    NO_MESSAGE_ID,
    MemberState,
    Outcome,
    Plan,
    Presence,
    Quantization,
    Receipt,
    Revocations,
    RoundEnd,
)
from fleetfed.shared.wire.revocations import extension_of, revoked_header, short_list
from fleetfed.shared.wire.selection import site_limit, with_fraction

NOW = unix_ms()
FLEET = SignedFleet(policy=UNRESTRICTED_POLICY, live=True)
DEVICE = FLEET.identity("d-1", Role.DEVICE)
COORDINATOR = FLEET.signer("coordinator", Role.COORDINATOR, "_")
GATEWAY = FLEET.signer("g-1", Role.GATEWAY)
ROOT = "ff1/demo/north"

PLAN = flat_plan(
    round=1,
    model_version=1,
    model_sha256=bytes(32),
    dimension=10,
    quantization=Quantization(bits=4, lane_bits=16, clips=(1.0,), weight_cap=10),
    opened=NOW,
    deadline=NOW + 1000,
    expires=NOW + 2000,
    nonce=bytes(16),
)
RECEIPT = Receipt(message_id=bytes(16), header=bytes(32))


def receiver() -> Any:
    """A new receiver; `Any`, since each test knows which event it gets."""
    return DeviceReceiver(FLEET.verifier(), DEVICE.certificate, on_revocations=lambda _: None)


def plan_message(plan: Plan = PLAN) -> bytes:
    return COORDINATOR.sign(MessageKind.PLAN, plan, now=NOW, round=plan.round, lifetime=2000).encode()


def rejected(topic: str, payload: bytes) -> RejectReason:
    with pytest.raises(RemoteProtocolError) as caught:
        receiver().receive(topic, payload, NOW)
    return caught.value.reason


def test_plan_and_round_end_messages_are_decoded_into_events() -> None:
    event = receiver().receive(f"{ROOT}/b/plan", plan_message(), NOW)
    assert event.plan.plan == PLAN
    end = RoundEnd(round=1, plan=event.plan.hash, outcome=Outcome.COMMITTED)
    message = COORDINATOR.sign(MessageKind.ROUND_END, end, now=NOW, round=1).encode()
    assert receiver().receive(f"{ROOT}/b/plan", message, NOW) == events.RoundEnded(end)


def test_receipt_is_accepted_only_from_the_gateway_of_the_site() -> None:
    message = GATEWAY.sign(MessageKind.RECEIPT, RECEIPT, now=NOW).encode()
    topic = f"{ROOT}/d/d-1/dn/receipt"
    assert receiver().receive(topic, message, NOW) == events.ReceiptArrived(RECEIPT, NOW)
    other = FLEET.signer("g-2", Role.GATEWAY, "south")
    assert rejected(topic, other.sign(MessageKind.RECEIPT, RECEIPT, now=NOW).encode()) is RejectReason.WRONG_SITE
    liar = FLEET.signer("d-2", Role.DEVICE)
    assert rejected(topic, liar.sign(MessageKind.RECEIPT, RECEIPT, now=NOW).encode()) is RejectReason.WRONG_ROLE


@pytest.mark.parametrize("retained", [False, True])
def test_only_ready_gateway_presence_produces_node_ready(retained: bool) -> None:
    for state in MemberState:
        payload = codec.encode(Presence(state=state, session=3))
        event = receiver().receive(f"{ROOT}/b/node", payload, NOW, retained=retained)
        assert event == (events.NodeReady(retained) if state is MemberState.READY else None)


def test_misaddressed_or_malformed_messages_are_rejected_or_ignored() -> None:
    message = plan_message()
    assert rejected("ff1/other/north/b/plan", message) is RejectReason.WRONG_FLEET
    assert rejected("ff1/demo/south/b/plan", message) is RejectReason.WRONG_SITE
    assert rejected("other/topic", message) is RejectReason.MALFORMED
    assert rejected(f"{ROOT}/b/plan", message + b"x") is RejectReason.MALFORMED
    assert rejected(f"{ROOT}/b/plan", bytes(300_000)) is RejectReason.TOO_LARGE
    assert receiver().receive(f"{ROOT}/b/plan", b"", NOW) is None
    assert receiver().receive(f"{ROOT}/d/d-2/dn/receipt", message, NOW) is None
    assert receiver().receive(f"{ROOT}/b/status", message, NOW) is None


def test_plan_with_out_of_order_timestamps_is_rejected() -> None:
    for plan in (dataclasses.replace(PLAN, deadline=NOW - 1), dataclasses.replace(PLAN, expires=NOW + 999)):
        message = plan_message(plan)
        assert rejected(f"{ROOT}/b/plan", message) is RejectReason.MALFORMED


def test_expired_plan_is_rejected_or_ignored_if_retained() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        receiver().receive(f"{ROOT}/b/plan", plan_message(), NOW + 2001)
    assert caught.value.reason is RejectReason.EXPIRED
    # A broker that still has it has done nothing wrong.
    assert receiver().receive(f"{ROOT}/b/plan", plan_message(), NOW + 2001, retained=True) is None


_WHOLE = plan_message()


@settings(max_examples=300, deadline=None)
@given(data=st.data(), topic=st.sampled_from(["b/plan", "b/model", "b/revoked-short", "b/node", "d/d-1/dn/receipt"]))
@pytest.mark.long
def test_fuzzed_payload_is_never_accepted_as_a_signed_message(data: Any, topic: str) -> None:
    """Cut, flipped or made up: parsed, rejected with a reason, or nothing; never anything else, never believed."""
    payload = bytearray(_WHOLE)
    how = data.draw(st.sampled_from(["cut", "flip", "noise"]))
    if how == "cut":
        payload = payload[: data.draw(st.integers(1, len(payload) - 1))]
    elif how == "flip":
        payload[data.draw(st.integers(0, len(payload) - 1))] ^= data.draw(st.integers(1, 255))
    else:
        payload = bytearray(data.draw(st.binary(min_size=1, max_size=400)))
    try:
        event = receiver().receive(f"{ROOT}/{topic}", bytes(payload), NOW)
    except RemoteProtocolError:
        return
    assert event is None or isinstance(event, events.NodeReady)


def test_revoked_device_rejects_plans_before_training() -> None:
    authority = FLEET.signer("authority", Role.AUTHORITY, "_")
    body = Revocations(version=1, serials=(DEVICE.certificate.serial,))
    device = receiver()
    device.receive(f"{ROOT}/b/revoked-short", authority.sign(MessageKind.REVOCATIONS, body, now=NOW).encode(), NOW)
    verdict = device.receive(f"{ROOT}/b/plan", plan_message(), NOW).verdict
    assert verdict.reason is RejectReason.REVOKED
    assert "fleetfed join --replace" in verdict.detail


def test_gateway_that_keeps_running_counts_as_missing_once_it_is_revoked() -> None:
    device = receiver()
    presence = Presence(state=MemberState.READY, session=3, serial=GATEWAY.certificate.serial)
    device.receive(f"{ROOT}/b/node", codec.encode(presence), NOW)
    had_gateway = device.has_gateway
    device.receive(f"{ROOT}/b/revoked-short", short_list(signed_list(2, others=(presence.serial,))), NOW)
    assert (had_gateway, device.has_gateway) == (True, False)


def signed_list(version: int, *, devices: int = 0, others: tuple[int, ...] = (), claimed: int = 0) -> bytes:
    body = Revocations(version=version, serials=(*others, *range(10**6, 10**6 + devices)), for_devices=others)
    extension = extension_of(dataclasses.replace(body, version=claimed or version))
    authority = FLEET.signer("authority", Role.AUTHORITY, "_")
    return authority.sign(MessageKind.REVOCATIONS, body, now=NOW, extension=extension).encode()


def test_short_revocation_list_has_constant_size_and_cannot_be_rolled_back() -> None:
    others = (COORDINATOR.certificate.serial,)
    few, many = (short_list(signed_list(3, devices=count, others=others)) for count in (1, 10_000))
    assert len(few) == len(many)
    device = receiver()
    device.receive(f"{ROOT}/b/revoked-short", many, NOW)
    for topic, payload, reason in (
        ("b/revoked-short", short_list(signed_list(2)), RejectReason.REPLAYED),
        ("b/revoked-short", many.replace(b"version\x03", b"version\x04"), RejectReason.BAD_SIGNATURE),
        ("b/plan", plan_message(), RejectReason.REVOKED),
    ):
        with pytest.raises(RemoteProtocolError) as caught:
            device.receive(f"{ROOT}/{topic}", payload, NOW)
        assert caught.value.reason is reason


def test_revocation_list_is_relayed_in_full_if_its_header_is_unusable() -> None:
    for message in (signed_list(2, others=tuple(range(1000, 3000))), signed_list(2, claimed=9)):
        assert short_list(message) == message


def test_revocation_receipt_applies_to_one_certificate_until_a_newer_list() -> None:
    device = receiver()

    def tell(serial: int, version: int) -> None:
        body = Receipt(message_id=NO_MESSAGE_ID, header=revoked_header(serial, version), reason=RejectReason.REVOKED)
        device.receive(f"{ROOT}/d/d-1/dn/receipt", GATEWAY.sign(MessageKind.RECEIPT, body, now=NOW).encode(), NOW)

    tell(DEVICE.certificate.serial + 1, 2)
    assert not device.is_revoked
    tell(DEVICE.certificate.serial, 2)
    device.receive(f"{ROOT}/b/revoked-short", short_list(signed_list(2)), NOW)
    assert device.receive(f"{ROOT}/b/plan", plan_message(), NOW).verdict.reason is RejectReason.REVOKED
    device.receive(f"{ROOT}/b/revoked-short", short_list(signed_list(3)), NOW)
    assert (device.is_revoked, device.must_ask_if_revoked) == (False, True)


def test_stored_revocation_list_is_restored_despite_an_unset_clock() -> None:
    authority = FLEET.signer("authority", Role.AUTHORITY, "_")
    body = Revocations(version=1, serials=(COORDINATOR.certificate.serial,))
    kept: list[bytes] = []
    before = DeviceReceiver(FLEET.verifier(), DEVICE.certificate, on_revocations=kept.append)
    before.receive(f"{ROOT}/b/revoked-short", authority.sign(MessageKind.REVOCATIONS, body, now=NOW).encode(), NOW)
    verifier = FLEET.verifier()
    verifier.restore(kept[0], now=0)
    after = DeviceReceiver(verifier, DEVICE.certificate, on_revocations=kept.append)
    with pytest.raises(RemoteProtocolError) as caught:
        after.receive(f"{ROOT}/b/plan", plan_message(), NOW)
    assert caught.value.reason is RejectReason.REVOKED
    assert len(kept) == 1


def test_device_stops_claiming_the_gateways_certificate_once_it_is_extended() -> None:
    each, known = receiver(), GATEWAY.certificate
    each.receive(f"{ROOT}/d/d-1/dn/receipt", GATEWAY.sign(MessageKind.RECEIPT, RECEIPT, now=NOW).encode(), NOW)
    for until, claimed in ((known.not_after, known.serial), (known.not_after + 1, 0)):
        presence = Presence(state=MemberState.READY, session=3, serial=known.serial, until=until)
        each.receive(f"{ROOT}/b/node", codec.encode(presence), NOW)
        assert each.node_serial == claimed


@pytest.mark.parametrize("secure", [False, True])
def test_gateway_cannot_raise_the_fraction_above_the_sites_limit(secure: bool) -> None:
    plan, message = FLEET.plan(1, fraction=1e-9, secure=FLEET.secure() if secure else None)
    limit = site_limit(plan, message.header.hash, "north")
    assert (1e-9 < limit < 1) if secure else limit == 1e-9
    for own, expected in ((1.0, limit), (0.0, 0.0)):
        event = receiver()._receive_plan(with_fraction(message.encode(), 1.0, own), NOW)
        assert event.plan.plan.eligibility.fraction == expected


def test_a_plan_waits_for_the_revocation_list_that_the_timestamp_names() -> None:
    assert FLEET.trust.trust is not None
    verifier = FLEET.verifier()
    verifier.install(dataclasses.replace(FLEET.trust.trust, revocations=2))
    device: Any = DeviceReceiver(verifier, DEVICE.certificate, on_revocations=lambda _: None)
    device.receive(f"{ROOT}/b/trust", FLEET.trust.bundle, NOW)
    verdict = device.receive(f"{ROOT}/b/plan", plan_message(), NOW).verdict
    assert (verdict.reason, verdict.undecided) == (RejectReason.STALE_TRUST, True)
    device.receive(f"{ROOT}/b/revoked-short", short_list(signed_list(2)), NOW)
    ((topic, payload),) = device.take_ready()
    assert device.receive(topic, payload, NOW).verdict.reason is None


def test_receipt_that_overtakes_the_trust_metadata_with_its_issuer_still_tells_the_time() -> None:
    verifier = FLEET.verifier()
    verifier.trust([Authority(public_key=bytes(32), roles=frozenset(Role))])
    device = DeviceReceiver(
        verifier,
        DEVICE.certificate,
        on_revocations=lambda _: None,
        on_trust_bundle=lambda _: verifier.install(FLEET.trust.trust),
    )
    with pytest.raises(RemoteProtocolError, match="untrusted authority"):
        device.receive(f"{ROOT}/d/d-1/dn/receipt", GATEWAY.sign(MessageKind.RECEIPT, RECEIPT, now=NOW).encode(), NOW)
    device.receive(f"{ROOT}/b/trust", FLEET.trust.bundle, NOW)
    ((topic, payload),) = device.take_ready()
    assert device.receive(topic, payload, NOW) == events.ReceiptArrived(RECEIPT, NOW)


def revocation_notice(signer: Signer, version: int) -> bytes:
    header = revoked_header(DEVICE.certificate.serial, version)
    body = Receipt(message_id=NO_MESSAGE_ID, header=header, reason=RejectReason.REVOKED)
    return signer.sign(MessageKind.RECEIPT, body, now=NOW).encode()


@pytest.mark.parametrize("restarts", [False, True])
def test_a_stolen_gateway_cannot_keep_a_device_out_after_its_own_revocation(restarts: bool) -> None:
    forever, device = revocation_notice(GATEWAY, 2**127), receiver()
    if restarts:
        device.restore_revoked(forever)
    else:
        device.receive(f"{ROOT}/d/d-1/dn/receipt", forever, NOW)
    assert device.receive(f"{ROOT}/b/plan", plan_message(), NOW).verdict.reason is RejectReason.REVOKED

    device.receive(f"{ROOT}/b/revoked-short", short_list(signed_list(2, others=(GATEWAY.certificate.serial,))), NOW)
    assert device.receive(f"{ROOT}/b/plan", plan_message(), NOW).verdict.reason is None

    successor = FLEET.signer("g-successor", Role.GATEWAY)
    device.receive(f"{ROOT}/d/d-1/dn/receipt", revocation_notice(successor, 2), NOW)
    assert device.is_revoked


def test_only_the_gateway_of_its_site_tells_a_device_that_it_is_revoked() -> None:
    topic, foreign = f"{ROOT}/d/d-1/dn/receipt", FLEET.signer("g-elsewhere", Role.GATEWAY, "south")
    assert rejected(topic, revocation_notice(foreign, 2)) is RejectReason.WRONG_SITE
    assert rejected(topic, revocation_notice(COORDINATOR, 2)) is RejectReason.WRONG_ROLE
