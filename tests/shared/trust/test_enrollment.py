"""Sealed requests and answers, and the identities of enrolled devices."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust import enrollment
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.enrollment import ANSWER_SEAL, REQUEST_SEAL
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.enrollment import MAX_REQUEST_BYTES, EnrollRequest, Purpose
from fleetfed.shared.wire.envelope import digest

AUTHORITY = SigningKey.from_seed(b"authority".ljust(32))
ENROLLER = SigningKey.from_seed(b"enroller".ljust(32))
DEVICE = SigningKey.from_seed(b"device".ljust(32))
NOW = 1_800_000_000_000
ASK = EnrollRequest(
    purpose=Purpose.ENROLL,
    hardware="SN-1",
    tls_request=b"der",
    invitation=bytes(32),
    nonce=b"n" * 16,
    issued_at=NOW,
)


def identity(key: SigningKey, role: Role, issuer: SigningKey, *, serial: int = 9, name: str = "d-1") -> Identity:
    certificate = Certificate(
        serial=serial,
        role=role,
        fleet="fleet",
        id=name,
        site="north" if role is not Role.ENROLLER else "_",
        owner="ward-3",
        not_before=NOW - 1000,
        not_after=NOW + 1000,
        public_key=key.public,
    )
    return Identity(
        key=key,
        certificate=certificate,
        encoded_certificate=issue(certificate, issuer),
        authority_key=AUTHORITY.public,
        issuer_key=b"" if issuer is AUTHORITY else issuer.public,
    )


def test_enrollment_request_round_trips_with_its_public_key() -> None:
    sealed = REQUEST_SEAL.open(REQUEST_SEAL.close(ASK, DEVICE))
    assert (sealed.body, sealed.key, sealed.digest) == (ASK, DEVICE.public, digest(REQUEST_SEAL.close(ASK, DEVICE)))
    signed = b"fleetfed/1 enrollment\0FFQ1" + DEVICE.public + codec.encode(ASK)
    assert REQUEST_SEAL.close(ASK, DEVICE)[36:100] == DEVICE.sign(signed)


@pytest.mark.long
@settings(max_examples=100)
@given(position=st.integers(0, len(REQUEST_SEAL.close(ASK, DEVICE)) - 1), flip=st.integers(1, 255))
def test_any_flipped_byte_of_a_request_is_rejected(position: int, flip: int) -> None:
    data = bytearray(REQUEST_SEAL.close(ASK, DEVICE))
    data[position] ^= flip
    with pytest.raises(RemoteProtocolError) as caught:
        REQUEST_SEAL.open(bytes(data))
    assert caught.value.reason in (RejectReason.BAD_SIGNATURE, RejectReason.UNKNOWN_VERSION)


@settings(max_examples=100)
@given(data=st.binary(max_size=MAX_REQUEST_BYTES + 10))
def test_arbitrary_bytes_are_rejected_as_an_enrollment_request(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        REQUEST_SEAL.open(data)


def test_request_is_rejected_as_a_response_or_with_a_different_key() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        ANSWER_SEAL.open(ANSWER_SEAL.magic + REQUEST_SEAL.close(ASK, DEVICE)[4:], key=DEVICE.public)
    assert caught.value.reason is RejectReason.BAD_SIGNATURE
    with pytest.raises(RemoteProtocolError) as caught:
        REQUEST_SEAL.open(REQUEST_SEAL.close(ASK, DEVICE), key=ENROLLER.public)
    assert caught.value.reason is RejectReason.BAD_CERTIFICATE


@pytest.mark.parametrize(
    ("magic", "size", "reason"),
    [
        (REQUEST_SEAL.magic, MAX_REQUEST_BYTES + 1, RejectReason.TOO_LARGE),
        (REQUEST_SEAL.magic, MAX_REQUEST_BYTES, RejectReason.BAD_SIGNATURE),
        (REQUEST_SEAL.magic, 100, RejectReason.BAD_SIGNATURE),
        (REQUEST_SEAL.magic, 99, RejectReason.TRUNCATED),
        (ANSWER_SEAL.magic, 100, RejectReason.UNKNOWN_VERSION),
    ],
)
def test_size_and_magic_are_checked_before_the_signature(magic: bytes, size: int, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        REQUEST_SEAL.open(magic.ljust(size, b"x"))
    assert caught.value.reason is reason


def test_hardware_hash_matches_a_known_vector_and_differs_per_owner() -> None:
    assert enrollment.hardware_hash("ward-3", "SN-1").hex() == "62c121657276fddc3e4cf491fb5b1268"
    assert enrollment.hardware_hash("a", "SN-1") != enrollment.hardware_hash("b", "SN-1")


@pytest.mark.parametrize("role", [Role.GATEWAY, Role.COORDINATOR])
def test_neither_a_gateway_nor_the_coordinator_can_enroll_a_device(role: Role) -> None:
    member = SigningKey.from_seed(b"member".ljust(32))
    mallory = identity(member, role, AUTHORITY)
    with pytest.raises(RemoteProtocolError) as caught:
        mallory.verifier().certificate(identity(DEVICE, Role.DEVICE, member).encoded_certificate, now=NOW)
    assert caught.value.reason is RejectReason.BAD_CERTIFICATE


def test_enrolled_identity_round_trips_with_issuer_and_privacy_spending(tmp_path: Path) -> None:
    enrolled = dataclasses.replace(identity(DEVICE, Role.DEVICE, ENROLLER), root=b"root", bundle=b"bundle", spent=12)
    enrolled.save(tmp_path)
    assert Identity.load(tmp_path, role=Role.DEVICE) == enrolled


def test_non_device_identity_issued_by_an_enroller_is_rejected(tmp_path: Path) -> None:
    identity(DEVICE, Role.GATEWAY, ENROLLER).save(tmp_path)
    with pytest.raises(ConfigError, match="can only certify devices"):
        Identity.load(tmp_path)
