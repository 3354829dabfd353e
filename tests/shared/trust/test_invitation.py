"""The text of an invitation, its signature, and the checks that parsing applies to each service."""

from __future__ import annotations

import base64
import hashlib
import zlib
from dataclasses import replace
from typing import Any

import msgpack
import pytest
from fleetfed_testing.invited_files import AUTHORITY, CA, STRANGER, invited_files
from fleetfed_testing.newer_data import with_limit

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.invitation import Invitation, ServiceFiles, parse_invitation, pin, trust_pin
from fleetfed.shared.wire import codec

DEVICE = Invitation(fleet="fleet", ca=pin(CA), expires=9, hub="https://hub", token="secret")


def service(name: str, **changes: Any) -> ServiceFiles:
    files = invited_files(name)
    honest = ServiceFiles(service=name, id="m-1", site="north", serial=1, files=files, settings='identity = "identity"')
    return replace(honest, **changes)


def invite(*services: ServiceFiles, fleet: str = "fleet") -> Invitation:
    return Invitation(fleet=fleet, ca=pin(CA), expires=9, services=services).signed(AUTHORITY)


def text_of(body: bytes) -> str:
    return "ff1." + base64.urlsafe_b64encode(body + zlib.crc32(body).to_bytes(4)).decode().replace("=", "")


def test_pin_is_the_personalized_hash_of_all_parts() -> None:
    assert pin(b"key", b"root") == hashlib.blake2b(b"keyroot", digest_size=16, person=b"ff-invitation").digest()


def test_trust_pin_covers_each_part_separately() -> None:
    parts = b"key", b"root", b"bundle", b"revocations"
    assert trust_pin(*parts) == pin(*map(pin, parts))
    assert trust_pin(*parts) != trust_pin(b"key", b"root", b"bundlerevocations", b"")


def test_invitation_of_any_length_round_trips_as_one_word_without_padding() -> None:
    for length in range(300):
        invitation = replace(DEVICE, token="t" * (length % 3 + 1), expires=1000 + length)
        assert invitation.to_text() == text_of(codec.encode(invitation))
        assert parse_invitation(invitation.to_text()) == invitation


def test_invitation_is_read_after_a_command_and_across_lines() -> None:
    text = DEVICE.to_text()
    assert parse_invitation(f"sudo fleetfed join {text[:20]}\r\n  {text[20:]}\n") == DEVICE


def test_text_without_the_prefix_is_rejected() -> None:
    with pytest.raises(ConfigError, match="expected an invitation"):
        parse_invitation(DEVICE.to_text().removeprefix("ff1."))


def test_truncated_changed_or_doubled_text_fails_the_checksum() -> None:
    text = DEVICE.to_text()
    truncated = [text[:end] for end in range(4, len(text))]
    for corrupt in (*truncated, text[:10] + text[10:].swapcase(), text + "é", text + text):
        with pytest.raises(ConfigError, match="checksum does not match"):
            parse_invitation(corrupt)


def test_invitation_with_a_field_that_must_be_understood_asks_for_another_version() -> None:
    with pytest.raises(ConfigError, match="Install the operator's FleetFed version"):
        parse_invitation(text_of(with_limit(codec.encode(DEVICE))))


@pytest.mark.parametrize("names", ["operator", "gateway", "broker gateway", "enroller broker coordinator"])
def test_signed_invitation_with_valid_services_round_trips(names: str) -> None:
    invitation = invite(*map(service, names.split()))
    assert parse_invitation(invitation.to_text()) == invitation


@pytest.mark.parametrize(
    "changes",
    [
        {"expires": 10},
        {"services": (service("broker", settings="port = 1"),)},
        {"signer": STRANGER.public},
        {"signer": b""},
        {"signature": bytes(64)},
        {"signature": b""},
    ],
)
def test_invitation_changed_after_signing_is_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="no valid signature"):
        parse_invitation(replace(invite(service("broker")), **changes).to_text())


def test_unknown_field_is_accepted_only_if_the_signature_covers_it() -> None:
    table = msgpack.unpackb(codec.encode(invite(service("broker")))) | {"newer": bytes(64)}
    with pytest.raises(ConfigError, match="no valid signature"):
        parse_invitation(text_of(msgpack.packb(table)))
    table["signature"] = AUTHORITY.sign(b"fleetfed/1 invitation\0" + msgpack.packb(table | {"signature": bytes(64)}))
    assert parse_invitation(text_of(msgpack.packb(table))).signer == AUTHORITY.public
    # A second copy of the signature must not pass for the zeros that were signed.
    table["newer"] = table["signature"]
    with pytest.raises(ConfigError, match="no valid signature"):
        parse_invitation(text_of(msgpack.packb(table)))


@pytest.mark.parametrize("names", ["gateway gateway", "operator gateway", "broker operator"])
def test_repeated_service_or_operator_with_a_server_is_rejected(names: str) -> None:
    with pytest.raises(ConfigError, match="cannot share a machine"):
        parse_invitation(invite(*map(service, names.split())).to_text())


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"files": invited_files("gateway") | {"hook.py": b""}}, "unsafe file name"),
        ({"files": invited_files("gateway") | {"identity/tls/ca.pem": b"other"}}, "another CA"),
        ({"files": invited_files("gateway", issuer=STRANGER)}, "its signer has not issued"),
        ({"settings": "state = '/etc'"}, "sets gateway.state"),
        ({"id": "m-2"}, "not for the gateway m-2"),
        ({"id": ".."}, "invalid name"),
        ({"site": "north/.."}, "invalid name"),
    ],
)
def test_valid_signature_does_not_excuse_an_unsafe_service(changes: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        parse_invitation(invite(service("broker"), service("gateway", **changes)).to_text())


def test_fleet_name_with_a_terminal_escape_is_rejected() -> None:
    with pytest.raises(ConfigError, match="invalid name"):
        parse_invitation(invite(service("broker"), fleet="f\x1b[2J").to_text())
