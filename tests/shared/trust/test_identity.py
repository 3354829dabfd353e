"""A member's identity directory: what is read from it, and the error for each way in which it can be wrong."""

from __future__ import annotations

import errno
import stat
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.identity import CERTIFICATE_FILE, FLEET_FILE, KEY_FILE, Identity
from fleetfed.shared.trust.keys import SigningKey


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    authority, key = SigningKey.generate(), SigningKey.generate()
    certificate = Certificate(
        serial=1, role=Role.DEVICE, fleet="f", id="d-1", site="s", not_before=0, not_after=1, public_key=key.public
    )
    Identity(
        key=key,
        certificate=certificate,
        encoded_certificate=issue(certificate, authority),
        authority_key=authority.public,
        root=b"pinned",
        bundle=b"signed",
    ).save(tmp_path)
    return tmp_path


def test_identity_round_trips_through_disk_with_key_mode_600(saved: Path) -> None:
    identity = Identity.load(saved, role=Role.DEVICE)
    assert identity.certificate.id == "d-1"
    assert identity.key.public == identity.certificate.public_key
    assert stat.S_IMODE((saved / KEY_FILE).stat().st_mode) == 0o600
    assert identity.key.public.hex() not in repr(identity.key)


@pytest.mark.parametrize("name", [FLEET_FILE, KEY_FILE, CERTIFICATE_FILE, "trust/root.json", "trust/bundle.bin"])
def test_missing_identity_file_error_includes_file_name_and_remedy(saved: Path, name: str) -> None:
    (saved / name).unlink()
    with pytest.raises(ConfigError, match=rf"{name}.*fleetfed join"):
        Identity.load(saved)


@pytest.mark.parametrize("name", [FLEET_FILE, KEY_FILE, CERTIFICATE_FILE, "trust/root.json"])
def test_empty_identity_file_error_includes_file_name_and_remedy(saved: Path, name: str) -> None:
    (saved / name).write_bytes(b"")
    with pytest.raises(ConfigError, match=rf"{name}: .*; run `fleetfed join` with the invitation again"):
        Identity.load(saved)


@pytest.mark.parametrize("name", [FLEET_FILE, KEY_FILE, CERTIFICATE_FILE])
def test_unreadable_identity_file_error_suggests_chown(saved: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    read = Path.read_bytes

    def read_bytes(path: Path) -> bytes:
        if path.name == name:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return read(path)

    # The tests may run as root, who can read everything.
    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    monkeypatch.setattr(Path, "read_text", lambda path, *_: read_bytes(path).decode())
    with pytest.raises(ConfigError, match=rf"{name}: Permission denied; .*chown"):
        Identity.load(saved)


def test_pinned_root_round_trips_and_unreadable_root_is_an_error(saved: Path) -> None:
    identity = replace(Identity.load(saved), root=b"root", bundle=b"bundle")
    identity.save(saved)
    assert Identity.load(saved) == identity
    (saved / "trust/root.json").unlink()
    (saved / "trust/root.json").mkdir()
    with pytest.raises(ConfigError, match=r"root\.json: Is a directory"):
        Identity.load(saved)


def test_revocation_list_round_trips_through_disk(saved: Path) -> None:
    replace(Identity.load(saved), revocations=b"revoked").save(saved)
    assert Identity.load(saved).revocations == b"revoked"


def test_list_of_sites_is_loaded_if_the_directory_has_one(saved: Path) -> None:
    assert Identity.load(saved).sites == b""
    (saved / "trust/sites.bin").write_bytes(b"sites")
    assert Identity.load(saved).sites == b"sites"


def test_unreadable_revocation_list_is_an_error_and_not_taken_for_a_missing_one(saved: Path) -> None:
    (saved / "trust/revocations.bin").mkdir()
    with pytest.raises(ConfigError, match=r"revocations\.bin: Is a directory"):
        Identity.load(saved)


def test_the_fleet_file_may_begin_with_a_byte_order_mark_but_must_be_toml(saved: Path) -> None:
    text = (saved / FLEET_FILE).read_text()
    assert 'role = "device"' in text
    (saved / FLEET_FILE).write_text(text, "utf-8-sig")
    assert Identity.load(saved).spent == 0
    (saved / FLEET_FILE).write_text("=")
    with pytest.raises(ConfigError, match="Invalid statement"):
        Identity.load(saved)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o601])
def test_a_key_that_others_can_read_is_rejected(saved: Path, mode: int) -> None:
    (saved / KEY_FILE).chmod(mode)
    with pytest.raises(ConfigError, match="chmod 600"):
        Identity.load(saved)


def test_key_that_does_not_match_the_certificate_is_rejected(saved: Path) -> None:
    SigningKey.generate().save(saved / KEY_FILE)
    with pytest.raises(ConfigError, match="does not match the key"):
        Identity.load(saved)


def test_a_certificate_of_another_authority_is_rejected(saved: Path) -> None:
    text = (saved / FLEET_FILE).read_text()
    authority = Identity.load(saved).authority_key.hex()
    (saved / FLEET_FILE).write_text(text.replace(authority, SigningKey.generate().public.hex()))
    with pytest.raises(ConfigError, match="a different authority"):
        Identity.load(saved)


def test_wrong_role_error_reports_actual_and_required_role(saved: Path) -> None:
    with pytest.raises(ConfigError, match="has the device role, but this command needs gateway credentials"):
        Identity.load(saved, role=Role.GATEWAY)


def certified(identity: Identity, issuer: SigningKey, role: Role = Role.DEVICE) -> Identity:
    certificate = replace(identity.certificate, role=role)
    return replace(identity, certificate=certificate, encoded_certificate=issue(certificate, issuer))


@pytest.mark.parametrize("role", [Role.OPERATOR, Role.VIEWER, Role.KEY_PUBLISHER])
def test_each_operator_role_loads_as_an_operator(saved: Path, role: Role) -> None:
    authority = SigningKey.generate()
    replace(certified(Identity.load(saved), authority, role), authority_key=authority.public).save(saved)
    assert Identity.load(saved, role=Role.OPERATOR).certificate.role is role


def test_fleet_file_names_the_member_and_its_authority_and_nothing_else(saved: Path) -> None:
    authority = Identity.load(saved).authority_key.hex()
    table = tomllib.loads((saved / FLEET_FILE).read_text())
    assert table == {"fleet": "f", "id": "d-1", "role": "device", "site": "s", "authority": authority}


def test_identity_between_two_hubs_loads_with_a_certificate_of_either_and_no_other(saved: Path) -> None:
    old, new, stranger = (SigningKey.generate() for _ in range(3))
    identity = replace(certified(Identity.load(saved), old), issuer_key=old.public)
    identity.save(saved, next_issuer=new.public)
    assert Identity.load(saved).issuer_key == old.public
    (saved / CERTIFICATE_FILE).write_bytes(issue(identity.certificate, new))
    assert Identity.load(saved).issuer_key == new.public
    for invalid in (issue(identity.certificate, stranger), b""):
        (saved / CERTIFICATE_FILE).write_bytes(invalid)
        with pytest.raises(ConfigError, match="bad_certificate"):
            Identity.load(saved)


def test_key_that_cannot_be_unlocked_fails_when_the_signer_is_made(saved: Path) -> None:
    public = Identity.load(saved).key.public
    (saved / KEY_FILE).write_text(f"fleetfed-key passphrase {public.hex()}\nnot hex\n")
    identity = Identity.load(saved)
    with pytest.raises(ConfigError, match="is corrupt"):
        identity.signer(sequence=lambda: 1, randomness=bytes)
