"""The files, settings and identities that an invitation may contain, whoever has signed it."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.invited_files import AUTHORITY, STRANGER, invited_files

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.invitation_content import check_files, check_identity, check_settings, required_files


def check_member(service: str, files: dict[str, bytes]) -> None:
    check_identity(service, files, fleet="fleet", member="m-1", authority=AUTHORITY.public)


@pytest.mark.parametrize("service", ["enroller", "broker", "coordinator", "gateway", "operator"])
def test_service_is_accepted_only_with_all_its_required_files(service: str) -> None:
    files = invited_files(service)
    assert set(required_files(service)) == set(files)
    check_files(service, files)
    check_member(service, files)
    for missing in files:
        with pytest.raises(ConfigError, match=f"lacks the file {missing}"):
            check_files(service, {name: data for name, data in files.items() if name != missing})


def test_files_for_a_device_are_rejected() -> None:
    with pytest.raises(ConfigError, match="has files for the service 'device'"):
        check_files("device", invited_files("device"))


@pytest.mark.parametrize(
    ("service", "name"),
    [
        ("enroller", "authority/inventory-north.toml"),
        ("coordinator", "identity/trust/timestamp.key"),
        ("coordinator", "validation.csv.gz"),
        ("operator", "identity/tls/slots/1.pem"),
    ],
)
def test_optional_file_is_accepted_only_for_its_service(service: str, name: str) -> None:
    check_files(service, invited_files(service) | {name: bytes(32)})
    with pytest.raises(ConfigError, match="unsafe file name"):
        check_files("gateway", invited_files("gateway") | {name: bytes(32)})


@pytest.mark.parametrize(
    ("service", "name"),
    [
        ("coordinator", "validation.py"),
        ("coordinator", "model.tflite.so"),
        ("coordinator", "../model.tflite"),
        ("coordinator", "/model.tflite"),
        ("operator", "identity/tls/slots/../ca.pem"),
    ],
)
def test_file_that_can_be_imported_or_leaves_its_directory_is_rejected(service: str, name: str) -> None:
    with pytest.raises(ConfigError, match="unsafe file name"):
        check_files(service, invited_files(service) | {name: b""})


@pytest.mark.parametrize("name", ["identity/signing.key", "identity/trust/snapshot.key"])
@pytest.mark.parametrize("size", [31, 33])
def test_key_that_is_not_a_bare_seed_is_rejected(name: str, size: int) -> None:
    with pytest.raises(ConfigError, match=f"has {size} bytes in {name}"):
        check_files("coordinator", invited_files("coordinator") | {name: bytes(size)})


def test_addresses_and_fixed_paths_are_accepted_as_settings() -> None:
    check_settings("broker", "hub = 'https://[::1]:8443'\nevery = 1.5")
    check_settings("gateway", "state = 'state'\n[upstream.broker]\nhost = 'hub.example'\nport = 8883")


@pytest.mark.parametrize(
    "setting",
    [
        "state = 'state/../..'",
        "state = 1",
        "broker.port = '1'",
        "broker.port = true",
        "broker = {}",
        "broker = [{port = 1}]",
        "validation.function = 'os:system'",
        "upstream.site = 'north'",
    ],
)
def test_unlisted_setting_or_value_is_rejected(setting: str) -> None:
    with pytest.raises(ConfigError, match=f"sets coordinator.{setting.split(maxsplit=1)[0]} to"):
        check_settings("coordinator", f"identity = 'identity'\n{setting}")


@pytest.mark.parametrize("text", ["=", "a = " + "[" * 5000], ids=["syntax", "nesting"])
def test_settings_that_are_not_toml_are_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="invalid TOML in its settings"):
        check_settings("gateway", text)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (b"\xff", "invalid TOML in its fleet.toml"),
        (b"", "trusts another authority"),
        (f"authority = '{STRANGER.public.hex()}'".encode(), "trusts another authority"),
        (f"authority = '{AUTHORITY.public.hex()}'\nissuer = 'ab'".encode(), "trusts another authority"),
    ],
    ids=["not text", "no authority", "other authority", "additional issuer"],
)
def test_identity_that_does_not_trust_only_the_signer_is_rejected(text: bytes, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        check_member("gateway", invited_files("gateway") | {"identity/fleet.toml": text})


def test_certificate_of_another_authority_is_rejected() -> None:
    with pytest.raises(ConfigError, match="its signer has not issued"):
        check_member("gateway", invited_files("gateway", issuer=STRANGER))


@pytest.mark.parametrize(
    "changes", [{"fleet": "other"}, {"id": "m-2"}, {"public_key": STRANGER.public}, {"role": Role.COORDINATOR}]
)
def test_certificate_for_another_fleet_member_key_or_role_is_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="not for the gateway m-1"):
        check_member("gateway", invited_files("gateway", **changes))
