"""Sealed requests and answers, tokens, and lists that an enroller may only add to."""

from __future__ import annotations

import dataclasses
import itertools
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust import enrollment
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.enrollment import ANSWER, REQUEST, format_token, parse_token
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.verifier import MAX_VERSION_STEP, Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.enrollment import MAX_REQUEST, EnrollRequest, Purpose
from fleetfed.shared.wire.envelope import MessageKind, digest
from fleetfed.shared.wire.limits import MAX_REVOKED
from fleetfed.shared.wire.messages import Revocations

AUTHORITY = SigningKey.from_seed(b"authority".ljust(32))
ENROLLER = SigningKey.from_seed(b"enroller".ljust(32))
DEVICE = SigningKey.from_seed(b"device".ljust(32))
NOW = 1_800_000_000_000
ASK = EnrollRequest(
    purpose=Purpose.ENROLL,
    owner="ward-3",
    hardware="SN-1",
    tls_request=b"der",
    token=bytes(16),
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
    sealed = REQUEST.open(REQUEST.close(ASK, DEVICE))
    assert (sealed.body, sealed.key, sealed.digest) == (ASK, DEVICE.public, digest(REQUEST.close(ASK, DEVICE)))
    signed = b"fleetfed/1 enrollment\0FFQ1" + DEVICE.public + codec.encode(ASK)
    assert REQUEST.close(ASK, DEVICE)[36:100] == DEVICE.sign(signed)


@settings(max_examples=100)
@given(position=st.integers(0, len(REQUEST.close(ASK, DEVICE)) - 1), flip=st.integers(1, 255))
def test_any_flipped_byte_of_a_request_is_rejected(position: int, flip: int) -> None:
    data = bytearray(REQUEST.close(ASK, DEVICE))
    data[position] ^= flip
    with pytest.raises(RemoteProtocolError) as caught:
        REQUEST.open(bytes(data))
    assert caught.value.reason in (RejectReason.BAD_SIGNATURE, RejectReason.UNKNOWN_VERSION)


@settings(max_examples=100)
@given(data=st.binary(max_size=MAX_REQUEST + 10))
def test_arbitrary_bytes_are_rejected_as_an_enrollment_request(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        REQUEST.open(data)


def test_request_is_rejected_as_a_response_or_with_a_different_key() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        ANSWER.open(ANSWER.magic + REQUEST.close(ASK, DEVICE)[4:], key=DEVICE.public)
    assert caught.value.reason is RejectReason.BAD_SIGNATURE
    with pytest.raises(RemoteProtocolError) as caught:
        REQUEST.open(REQUEST.close(ASK, DEVICE), key=ENROLLER.public)
    assert caught.value.reason is RejectReason.BAD_CERTIFICATE


@pytest.mark.parametrize(
    ("magic", "size", "reason"),
    [
        (REQUEST.magic, MAX_REQUEST + 1, RejectReason.TOO_LARGE),
        (REQUEST.magic, MAX_REQUEST, RejectReason.BAD_SIGNATURE),
        (REQUEST.magic, 100, RejectReason.BAD_SIGNATURE),
        (REQUEST.magic, 99, RejectReason.TRUNCATED),
        (ANSWER.magic, 100, RejectReason.UNKNOWN_VERSION),
    ],
)
def test_size_and_magic_are_checked_before_the_signature(magic: bytes, size: int, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        REQUEST.open(magic.ljust(size, b"x"))
    assert caught.value.reason is reason


@given(owner=st.from_regex(r"[a-z0-9_-]{1,48}", fullmatch=True), secret=st.binary(min_size=16, max_size=16))
@example(owner="a.b", secret=bytes(range(240, 256)))
@example(owner="a", secret=bytes(15) + b"\1")
def test_token_parsing_tolerates_case_dashes_and_confusable_characters(owner: str, secret: bytes) -> None:
    text = format_token(owner, secret)
    assert parse_token(text) == (owner, secret)
    assert parse_token(f" {text.upper()}\n") == (owner, secret)
    header, _, tail = text.rpartition(".")
    assert parse_token(f"{header}.{tail.replace('-', '').replace('0', 'o').replace('1', 'l')}") == (owner, secret)


@pytest.mark.parametrize(
    "text",
    ["", "ward-3", "0" * 26, "." + "0" * 26, "ward-3.aaaaa-bbbbb", "ward-3.8" + "0" * 25, "ward-3." + "!" * 26],
)
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="token"):
        parse_token(text)


def test_token_format_and_hashes_match_known_vectors() -> None:
    secret, text = bytes(range(16)), "ward-3.00041-06105-0r3gg-28a1c-60t3g-f"
    assert format_token("ward-3", secret) == text
    assert parse_token(text.replace("1", "i")) == ("ward-3", secret)
    assert enrollment.token_hash(secret).hex() == "a481eed0e226f7eb07e57477c9a6753fc6613136cb345666e10350110ac0f419"
    assert enrollment.hardware_hash("ward-3", "SN-1").hex() == "62c121657276fddc3e4cf491fb5b1268"


def test_token_hash_differs_per_token_and_hardware_hash_per_owner() -> None:
    assert enrollment.token_hash(bytes(16)) != enrollment.token_hash(bytes(15) + b"\1")
    assert enrollment.hardware_hash("a", "SN-1") != enrollment.hardware_hash("b", "SN-1")


@pytest.mark.parametrize("role", [role for role in Role if role is not Role.DEVICE])
def test_enroller_can_certify_only_devices(role: Role) -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    verifier.trust([enrollment.enrollment_authority(ENROLLER.public)])
    verifier.certificate(identity(DEVICE, Role.DEVICE, ENROLLER).encoded_certificate, now=NOW)
    with pytest.raises(RemoteProtocolError) as caught:
        verifier.certificate(identity(DEVICE, role, ENROLLER).encoded_certificate, now=NOW)
    assert caught.value.reason is RejectReason.BAD_CERTIFICATE


@pytest.mark.parametrize("role", [Role.GATEWAY, Role.COORDINATOR])
def test_neither_a_gateway_nor_the_coordinator_can_enroll_a_device(role: Role) -> None:
    member = SigningKey.from_seed(b"member".ljust(32))
    mallory = identity(member, role, AUTHORITY)
    with pytest.raises(RemoteProtocolError) as caught:
        mallory.verifier().certificate(identity(DEVICE, Role.DEVICE, member).encoded_certificate, now=NOW)
    assert caught.value.reason is RejectReason.BAD_CERTIFICATE


def revoke(verifier: Verifier, version: int, serials: tuple[int, ...]) -> bool:
    counter = itertools.count(1)
    signer = identity(ENROLLER, Role.ENROLLER, AUTHORITY, name="enroller").signer(
        sequence=lambda: next(counter), randomness=bytes
    )
    message = signer.sign(MessageKind.REVOCATIONS, Revocations(version=version, serials=serials), now=NOW).encode()
    body, _, by = verifier.open(message, Revocations, kind=MessageKind.REVOCATIONS, now=NOW)
    return verifier.revoke(body, by=by)


def test_enroller_revocation_list_cannot_reinstate_a_certificate() -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    verifier.revoke(Revocations(version=1, serials=(3, 4)))
    assert revoke(verifier, 2, (4, 7 << 32))
    assert verifier.revocations == Revocations(version=2, serials=(3, 4, 7 << 32))
    assert verifier.revoke(Revocations(version=3, serials=(4,)))
    assert verifier.revocations.serials == (4,)


def test_enroller_revocation_list_with_excessive_version_jump_is_rejected() -> None:
    """After the highest version there is no list that shuts anybody out, the thief least of all."""
    verifier = Verifier("fleet", AUTHORITY.public)
    verifier.revoke(Revocations(version=3, serials=(4,)))
    for version in (2**63 - 1, 4 + MAX_VERSION_STEP):
        with pytest.raises(RemoteProtocolError) as caught:
            revoke(verifier, version, (4, 7 << 32))
        assert caught.value.reason is RejectReason.OUT_OF_RANGE
    assert verifier.revocations == Revocations(version=3, serials=(4,))
    assert revoke(verifier, 3 + MAX_VERSION_STEP, (4, 7 << 32)), "whoever missed lists takes the next"


def test_enroller_revocations_beyond_the_size_limit_are_rejected() -> None:
    verifier = Verifier("fleet", AUTHORITY.public)
    assert revoke(verifier, 1, tuple(range(10, 10 + MAX_REVOKED // 20)))
    verifier.revoke(Revocations(version=2, serials=tuple(range(10**6, 10**6 + 2 * MAX_REVOKED))))
    with pytest.raises(RemoteProtocolError) as caught:
        revoke(verifier, 3, (5,))
    assert caught.value.reason is RejectReason.TOO_LARGE
    assert verifier.revocations.version == 2
    assert revoke(verifier, 3, (10**6,))


def test_enrolled_identity_round_trips_with_issuer_and_privacy_spending(tmp_path: Path) -> None:
    enrolled = dataclasses.replace(identity(DEVICE, Role.DEVICE, ENROLLER), root=b"root", bundle=b"bundle", spent=12)
    enrolled.save(tmp_path)
    assert Identity.load(tmp_path, role=Role.DEVICE) == enrolled


def test_non_device_identity_issued_by_an_enroller_is_rejected(tmp_path: Path) -> None:
    identity(DEVICE, Role.GATEWAY, ENROLLER).save(tmp_path)
    with pytest.raises(ConfigError, match="can only certify devices"):
        Identity.load(tmp_path)
