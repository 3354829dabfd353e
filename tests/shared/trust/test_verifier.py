"""Each check of `Verifier`, named for what an attacker would try."""

from __future__ import annotations

import dataclasses
import itertools
import pickle
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.trust.certificates import Certificate, Role, claimed_site, issue
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.signer import SignedMessage, Signer
from fleetfed.shared.trust.verifier import ALLOWED_SENDERS, Authority, Trust, Verifier
from fleetfed.shared.wire.envelope import MessageKind, open_body, parse_header
from fleetfed.shared.wire.messages import Decline, DeclineReason, Revocations
from fleetfed.shared.wire.revocations import extension_of

AUTHORITY = SigningKey.from_seed(b"authority".ljust(32))
YEAR = 365 * 24 * 3600 * 1000
NOW = 50 * YEAR
BODY = Decline(plan=b"p" * 32, reason=DeclineReason.BUSY)


def identity(
    name: str = "d-1",
    *,
    role: Role = Role.DEVICE,
    fleet: str = "fleet",
    serial: int = 7,
    authority: SigningKey = AUTHORITY,
    not_after: int = NOW + YEAR,
) -> Identity:
    key = SigningKey.from_seed(name.encode().ljust(32))
    certificate = Certificate(
        serial=serial,
        role=role,
        fleet=fleet,
        id=name,
        site="north",
        owner="someone",
        not_before=NOW - YEAR,
        not_after=not_after,
        public_key=key.public,
    )
    return Identity(
        key=key,
        certificate=certificate,
        encoded_certificate=issue(certificate, authority),
        authority_key=AUTHORITY.public,
    )


def signer(who: Identity) -> Signer:
    counter = itertools.count(1)
    return who.signer(sequence=lambda: next(counter), randomness=lambda size: b"r" * size)


def decline(who: Identity | None = None, *, lifetime: int = 0) -> bytes:
    return signer(who or identity()).sign(MessageKind.DECLINE, BODY, now=NOW, round=3, lifetime=lifetime).encode()


def rejected(data: bytes, *, verifier: Verifier | None = None, now: int = NOW, sender: str = "d-1") -> RejectReason:
    with pytest.raises(RemoteProtocolError) as caught:
        (verifier or Verifier("fleet", AUTHORITY.public)).open(
            data, Decline, kind=MessageKind.DECLINE, now=now, sender=sender
        )
    return caught.value.reason


def test_correctly_signed_message_is_accepted() -> None:
    body, header, certificate = Verifier("fleet", AUTHORITY.public).open(
        decline(), Decline, kind=MessageKind.DECLINE, now=NOW, sender="d-1"
    )
    assert body == BODY
    assert (header.fields.round, certificate.id, certificate.owner) == (3, "d-1", "someone")


@pytest.mark.long
@settings(max_examples=150)
@given(position=st.integers(0, len(decline()) - 1), flip=st.integers(1, 255))
def test_any_flipped_byte_is_rejected(position: int, flip: int) -> None:
    data = bytearray(decline())
    data[position] ^= flip
    rejected(bytes(data))


@settings(max_examples=50)
@given(cut=st.integers(0, len(decline()) - 1))
def test_a_truncated_message_is_rejected(cut: int) -> None:
    assert rejected(decline()[:cut]) is RejectReason.TRUNCATED


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        pytest.param(lambda: decline() + b"x", RejectReason.MALFORMED, id="bytes after the body"),
        pytest.param(lambda: decline(identity("d-2")), RejectReason.WRONG_SENDER, id="on another's topic"),
        pytest.param(lambda: decline(identity(fleet="other")), RejectReason.WRONG_FLEET, id="of another fleet"),
        pytest.param(lambda: decline(identity(role=Role.GATEWAY)), RejectReason.WRONG_ROLE, id="a gateway as device"),
        pytest.param(
            lambda: decline(identity(authority=SigningKey.from_seed(b"m" * 32))),
            RejectReason.BAD_CERTIFICATE,
            id="a self-made authority",
        ),
        pytest.param(
            lambda: decline(identity(not_after=NOW - 1)), RejectReason.EXPIRED_CERTIFICATE, id="an old certificate"
        ),
        pytest.param(
            lambda: signer(identity()).sign(MessageKind.UPDATE, BODY, now=NOW).encode(),
            RejectReason.MALFORMED,
            id="another kind on this topic",
        ),
        pytest.param(
            lambda: signer(identity("c", role=Role.COORDINATOR)).sign(MessageKind.PLAN, BODY, now=NOW).encode(),
            RejectReason.MALFORMED,
            id="a coordinator's plan on this topic",
        ),
    ],
)
def test_an_impostor_is_rejected(message: Callable[[], bytes], reason: RejectReason) -> None:
    assert rejected(message()) is reason


def test_a_stolen_certificate_without_its_key_is_rejected() -> None:
    thief, victim = identity("thief"), identity("d-1")
    stolen = Signer(
        thief.key,
        dataclasses.replace(victim.certificate, public_key=thief.key.public),
        victim.encoded_certificate,
        sequence=lambda: 1,
        randomness=lambda size: b"r" * size,
    )
    assert rejected(stolen.sign(MessageKind.DECLINE, BODY, now=NOW).encode()) is RejectReason.BAD_CERTIFICATE


def test_changing_the_message_kind_invalidates_the_signature() -> None:
    data = bytearray(decline())
    data[5] = MessageKind.UPDATE
    with pytest.raises(RemoteProtocolError) as caught:
        Verifier("fleet", AUTHORITY.public).open(bytes(data), Decline, kind=MessageKind.UPDATE, now=NOW)
    assert caught.value.reason is RejectReason.BAD_SIGNATURE


def test_an_expired_message_is_rejected() -> None:
    data = decline(lifetime=1000)
    assert Verifier("fleet", AUTHORITY.public).header(parse_header(data), kind=MessageKind.DECLINE, now=NOW + 1000)
    assert rejected(data, now=NOW + 1001) is RejectReason.EXPIRED


def test_revoked_member_is_rejected_despite_a_cached_certificate() -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    verifier.open(decline(), Decline, kind=MessageKind.DECLINE, now=NOW, sender="d-1")
    assert verifier.revoke(Revocations(version=2, serials=(7,)))
    assert rejected(decline(), verifier=verifier) is RejectReason.REVOKED


def test_revocations_cannot_be_rolled_back() -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    assert verifier.revoke(Revocations(version=5, serials=(7,)))
    assert not verifier.revoke(Revocations(version=5, serials=()))
    with pytest.raises(RemoteProtocolError) as caught:
        verifier.revoke(Revocations(version=4, serials=()))
    assert caught.value.reason is RejectReason.REPLAYED
    assert rejected(decline(), verifier=verifier) is RejectReason.REVOKED


def test_allowed_senders_cover_every_kind_and_restrict_devices() -> None:
    assert set(ALLOWED_SENDERS) == set(MessageKind)
    for kind in (MessageKind.PLAN, MessageKind.MANIFEST, MessageKind.COMMIT, MessageKind.ROUND_END):
        assert ALLOWED_SENDERS[kind] == {Role.COORDINATOR}
    assert {kind for kind, roles in ALLOWED_SENDERS.items() if Role.DEVICE in roles} == {
        MessageKind.UPDATE,
        MessageKind.DECLINE,
    }


def test_large_body_is_compressed_and_decompresses_to_its_signed_size() -> None:
    body = dataclasses.replace(BODY, detail="again and again " * 100)
    data = signer(identity()).sign(MessageKind.DECLINE, body, now=NOW).encode()
    header = parse_header(data)
    assert header.fields.compressed
    assert header.fields.body_size < header.fields.raw_size / 5
    assert len(open_body(header.fields, data[header.size :])) == header.fields.raw_size


@given(st.binary(max_size=600))
def test_claimed_site_tolerates_arbitrary_bytes(data: bytes) -> None:
    assert claimed_site(identity().encoded_certificate) == "north"
    site = claimed_site(data)
    assert site is None or len(site) <= 255


@pytest.mark.parametrize(
    ("now", "lead", "valid"),
    [
        (NOW + YEAR, 0, True),
        (NOW + YEAR, 1, False),
        (NOW + YEAR + 1, -1, True),
        (0, 0, True),
    ],
)
def test_certificate_expiry_uses_system_clock_and_a_stale_clock_accepts_newer_ones(
    now: int, lead: int, valid: bool
) -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    verifier.expiry_lead = lambda: lead
    with nullcontext() if valid else pytest.raises(RemoteProtocolError, match="expired_certificate"):
        verifier.certificate(identity().encoded_certificate, now=now)


def test_header_or_certificate_for_another_fleet_is_rejected() -> None:
    ours, other = identity(), identity(fleet="other")
    for header, carried in ((ours, other), (other, ours)):
        mixed = dataclasses.replace(header, encoded_certificate=carried.encoded_certificate)
        assert rejected(decline(mixed)) is RejectReason.WRONG_FLEET


def test_recently_verified_certificates_are_cached_until_authorities_change() -> None:
    verifier = Verifier("fleet", AUTHORITY.public, cache_size=2)

    def verified(name: str) -> Certificate:
        return verifier.certificate(identity(name).encoded_certificate, now=NOW)

    a, b, _, _ = map(verified, "abac")
    verifier.trust([])
    assert verified("a") is a
    assert verified("b") is not b
    verifier.trust([Authority(bytes(32), frozenset(Role))])
    assert rejected(decline(identity("a")), verifier=verifier, sender="a") is RejectReason.BAD_CERTIFICATE


LIST = Revocations(version=2, serials=(8, 9), for_devices=(9,))


def revocations(role: Role = Role.AUTHORITY, *, now: int = NOW) -> SignedMessage:
    return signer(identity(role=role)).sign(MessageKind.REVOCATIONS, LIST, now=now, extension=extension_of(LIST))


def test_header_only_revocation_list_is_accepted_only_in_short_mode() -> None:
    verifier, message = Verifier("fleet", AUTHORITY.public), revocations()
    assert verifier.open_revocations(message.encode(), now=NOW, short=True) == LIST
    for read in (verifier.open_revocations, verifier.restore):
        with pytest.raises(RemoteProtocolError):
            read(message.header.encode(), now=NOW)
    assert (verifier.has_list, verifier.revocations) == (False, Revocations(version=1))
    verifier.restore(message.header.encode(), now=NOW, short=True)
    assert (verifier.has_list, verifier.revocations) == (True, Revocations(version=2, serials=(9,)))


@pytest.mark.parametrize(("issued", "now"), [(NOW, NOW + 2 * YEAR), (0, NOW)])
def test_stored_revocations_are_verified_at_their_issue_time(issued: int, now: int) -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    verifier.restore(revocations(now=issued).encode(), now=now)
    assert verifier.revocations == LIST


@pytest.mark.parametrize("role", [role for role in Role if role is not Role.AUTHORITY])
@pytest.mark.parametrize("short", [False, True])
def test_only_the_authority_signs_a_received_or_stored_revocation_list(role: Role, short: bool) -> None:
    verifier, message = Verifier("fleet", AUTHORITY.public), revocations(role)
    for read in (verifier.open_revocations, verifier.restore):
        with pytest.raises(RemoteProtocolError) as caught:
            read(message.header.encode() if short else message.encode(), now=NOW, short=short)
        assert caught.value.reason is RejectReason.WRONG_ROLE
    assert not verifier.has_list


def test_a_snapshot_can_be_pickled_and_does_not_follow_later_changes() -> None:
    verifier, who, other = Verifier("fleet", AUTHORITY.public), identity(), Authority(bytes(32), frozenset(Role))
    verifier.expiry_lead = lambda: -YEAR
    snapshot = verifier.snapshot()
    verifier.revoke(Revocations(version=2, serials=(7,)))
    verifier.trust([other])
    assert (verifier.is_revoked(7), verifier.is_revoked(8), verifier.authorities) == (True, False, frozenset({other}))
    for each in (snapshot, pickle.loads(pickle.dumps(snapshot))):
        assert each.certificate(who.encoded_certificate, now=NOW + 2 * YEAR) == who.certificate
    with pytest.raises(RemoteProtocolError, match="untrusted authority"):
        verifier.certificate(who.encoded_certificate, now=NOW)


def test_a_message_is_valid_in_one_task_and_a_revocation_in_all() -> None:
    camera = dataclasses.replace(identity(), task="camera")
    default, named = identity().verifier(), camera.verifier()
    named.follow(default)
    named.open(decline(camera), Decline, kind=MessageKind.DECLINE, now=NOW)
    assert rejected(decline(camera), verifier=default) is RejectReason.WRONG_FLEET
    assert rejected(decline(), verifier=named) is RejectReason.WRONG_FLEET
    revocations = Revocations(version=2, serials=(7,))
    signed = signer(identity("authority", role=Role.AUTHORITY, serial=1)).sign(
        MessageKind.REVOCATIONS, revocations, now=NOW
    )
    assert named.open_revocations(signed.encode(), now=NOW) == revocations
    default.revoke(revocations)
    assert rejected(decline(camera), verifier=named) is RejectReason.REVOKED
    assert default.snapshot().followers == []


def test_a_follower_gets_earlier_and_later_trust_metadata_and_revocations() -> None:
    leader, follower = identity().verifier(), identity().verifier()
    leader.install(Trust())
    leader.revoke(Revocations(version=2, serials=(7,)))
    follower.follow(leader)
    assert not follower.is_coordinator(identity().certificate.key_id)
    assert follower.is_revoked(7)
    leader.install(Trust(coordinators=frozenset({identity().certificate.key_id})))
    assert follower.is_coordinator(identity().certificate.key_id)


def test_no_plan_or_manifest_is_read_under_an_unknown_setting() -> None:
    verifier = identity().verifier()
    unread: Any = None
    assert verifier.too_old == ""
    verifier.install(Trust(expires=NOW + 1, too_old="policy.limit"))
    with pytest.raises(TooOldError, match=r"policy\.limit"):
        verifier.check_plan(unread, now=NOW)
    with pytest.raises(TooOldError, match=r"policy\.limit"):
        verifier.check_manifest(unread)


@pytest.mark.parametrize(("issued", "now"), [(NOW, NOW + 2 * YEAR), (0, NOW)])
def test_version_of_a_truncated_stored_list_is_verified_at_its_issue_time(issued: int, now: int) -> None:
    verifier = identity().verifier()
    stored = revocations(now=issued).encode()
    assert not verifier.restore_or_wait(stored[:-1], now=now)
    assert (verifier.list_version, verifier.stored_list_version) == (0, 2)
    assert verifier.restore_or_wait(stored, now=now)
    assert (verifier.list_version, verifier.stored_list_version) == (2, 2)


@pytest.mark.parametrize(
    ("fleet", "authority"), [("other", AUTHORITY.public), ("fleet", bytes(32))], ids=["fleet", "key"]
)
@pytest.mark.parametrize("named", [0, 1])
def test_foreign_stored_list_is_void_unless_the_timestamp_names_a_list(
    fleet: str, authority: bytes, named: int
) -> None:
    verifier = Verifier(fleet, authority)
    verifier.install(Trust(revocations=named))
    assert not verifier.restore_or_wait(revocations().encode(), now=NOW)
    assert bool(verifier.list_problem) == bool(named)
    assert verifier.stored_list_version == 0


def test_device_is_revoked_by_its_id_or_its_serial() -> None:
    verifier = identity().verifier()
    assert not verifier.is_device_revoked("d-1", 7)
    verifier.revoke(Revocations(version=2, serials=(7,), devices=("d-1",)))
    assert verifier.is_device_revoked("d-1", 8)
    assert verifier.is_device_revoked("d-2", 7)
    assert not verifier.is_device_revoked("d-2", 8)


def test_verifier_without_trust_metadata_has_the_default_policy() -> None:
    assert identity().verifier().policy == Policy()


@pytest.mark.parametrize(("named", "is_newer"), [(None, False), (1, True), (2, False), (3, False)])
def test_list_is_newer_only_if_a_timestamp_names_an_older_one(named: int | None, is_newer: bool) -> None:
    verifier = identity().verifier()
    verifier.revoke(Revocations(version=2))
    if named is not None:
        verifier.install(Trust(revocations=named))
    assert verifier.has_newer_list is is_newer


def test_header_only_revocation_list_is_adopted_only_in_short_mode() -> None:
    verifier = identity().verifier()
    header = revocations().header.encode()
    assert not verifier.adopt(header)
    assert not verifier.has_list
    assert verifier.adopt(header, short=True)
    assert verifier.is_revoked(9)


@pytest.mark.parametrize("active_version", [2, 3])
def test_copy_of_the_list_that_is_empty_or_not_newer_is_not_adopted(active_version: int) -> None:
    verifier = identity().verifier()
    active = Revocations(version=active_version)
    verifier.revoke(active)
    assert not verifier.adopt(b"")
    assert not verifier.adopt(revocations().encode())
    assert verifier.revocations == active
