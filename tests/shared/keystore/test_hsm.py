"""Covers keys in a PKCS#11 token, with SoftHSM."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call, vault
from fleetfed_testing.local_fleet import SUPPORT, LocalFleet

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey, is_valid_signature

pkcs11 = pytest.importorskip("pkcs11")
MODULE = "/usr/lib/softhsm/libsofthsm2.so"
pytestmark = pytest.mark.needs("softhsm2-util")


@pytest.fixture
def uri(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URI of a key that was generated in a new token, and cannot be extracted."""
    (tmp_path / "tokens").mkdir()
    (tmp_path / "softhsm.conf").write_text(f"directories.tokendir = {tmp_path / 'tokens'}\n")
    (tmp_path / "pin").write_text("1234\n")
    monkeypatch.setenv("SOFTHSM2_CONF", str(tmp_path / "softhsm.conf"))
    init = "softhsm2-util", "--init-token", "--free", "--label", "my token", "--pin", "1234", "--so-pin", "5678"
    subprocess.run(init, check=True, capture_output=True)
    library = pkcs11.lib(MODULE)
    library.reinitialize()
    with library.get_token(token_label="my token").open(rw=True, user_pin="1234") as session:
        ed25519 = {pkcs11.Attribute.EC_PARAMS: bytes.fromhex("06032b6570")}
        curve = session.create_domain_parameters(pkcs11.KeyType.EC_EDWARDS, ed25519, local=True)
        curve.generate_keypair(store=True, label="key", mechanism=pkcs11.Mechanism.EC_EDWARDS_KEY_PAIR_GEN)
    yield f"pkcs11:token=my%20token;object=key?module-path={MODULE}&pin-source={tmp_path / 'pin'}"
    library.finalize()


def test_a_saved_key_signs_again_after_the_token_has_ended_its_session(uri: str, tmp_path: Path) -> None:
    first = SigningKey.open(uri)
    first.save(tmp_path / "a.key")
    second = SigningKey.load(tmp_path / "a.key")
    signature = first.sign(b"data")
    assert is_valid_signature(first.public, b"data", signature)
    assert second.sign(b"data") == signature
    pkcs11.lib(MODULE).reinitialize()
    assert second.sign(b"data") == signature


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("object=key", "object=other", "NoSuchKey"),
        ("my%20token", "other", "NoSuchToken"),
        (MODULE, "/missing.so", "missing.so"),
        ("/pin", "/softhsm.conf", "PinIncorrect"),
        ("pin-source", "pin-value", "cannot contain pin-value"),
        (";object=key", "", "is incomplete"),
    ],
)
def test_invalid_pkcs11_uri_is_rejected_with_the_reason(uri: str, old: str, new: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        SigningKey.open(uri.replace(old, new)).sign(b"data")


def test_targets_key_rotated_to_an_hsm_token_signs_metadata(
    uri: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = tmp_path / "keys"
    call(capsys, "keys", "init", "--fleet", "demo", "--keys", keys)
    rotate = ["keys", "rotate", "targets", "--new-key", uri, "--keys", str(keys), "--old-key"]
    assert call(capsys, *rotate, "targets-2")[1]["active"]
    assert run([*rotate, "targets-3"]) == 2, "one key must not count twice"
    other = vault(keys) / "targets-1.key"
    assert not call(capsys, "keys", "renew-metadata", "targets", "--key", other, "--keys", keys)[1]["active"]
    assert call(capsys, "keys", "sign", "--key", uri, "--keys", keys)[1]["active"]


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["coordinator", "c-2"])
def test_identity_with_hsm_key_loads_without_the_pin(uri: str, tmp_path: Path, name: str) -> None:
    where = "--keys", str(tmp_path / "keys")
    if name == "coordinator":
        assert run(["keys", "init", "--fleet", "demo", "--coordinator-key", uri, *where]) == 0
    else:
        assert run(["keys", "init", "--fleet", "demo", *where]) == 0
        assert run(["keys", "issue", name, "--role", "coordinator", "--member-key", uri, *where]) == 0
    (tmp_path / "pin").unlink()
    assert Identity.load(tmp_path / "keys" / "identities" / name).certificate.public_key == SigningKey.open(uri).public


@pytest.mark.slow
async def test_a_coordinator_runs_rounds_with_its_key_in_a_token(
    uri: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issue = Keyring.issue

    def with_token(keyring, requests, **options):
        return issue(keyring, [replace(r, key=uri) if r.id == "coordinator" else r for r in requests], **options)

    monkeypatch.setenv("PYTHONPATH", str(SUPPORT))
    monkeypatch.setattr(Keyring, "issue", with_token)
    fleet = LocalFleet(tmp_path / "fleet", devices=2, cohort=2)
    try:
        await fleet.start()
        assert uri in (fleet.directory.keys / "identities" / "coordinator" / "signing.key").read_text()
        await fleet.begin(2)
        await fleet.held_by_all(3)
    finally:
        await fleet.stop()
