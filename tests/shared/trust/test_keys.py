"""Ed25519 keys and their files."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.keystore import passphrase, tpm
from fleetfed.shared.trust.keys import SigningKey, is_key_file, is_valid_signature

# RFC 8032, section 7.1, test 1: the signature of the empty message.
SEED = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
KEY = SigningKey.from_seed(SEED)
PUBLIC = bytes.fromhex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a")
SIGNATURE = bytes.fromhex(
    "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e06522490155"
    "5fb8821590a33bacc61e39701cf9b46bd25bf5f0595bbe24655141438e7a100b"
)


def test_signing_matches_the_rfc_8032_test_vector() -> None:
    assert (KEY.public, KEY.sign(b"")) == (PUBLIC, SIGNATURE)
    assert is_valid_signature(PUBLIC, b"", SIGNATURE)


@pytest.mark.parametrize(
    ("public", "data", "signature"),
    [
        (PUBLIC, b"x", SIGNATURE),
        (PUBLIC, b"", SIGNATURE[:-1]),
        (PUBLIC[:-1], b"", SIGNATURE),
        (bytes(32), b"", bytes(64)),
    ],
    ids=["other data", "a short signature", "a short key", "a key of small order"],
)
def test_invalid_signature_returns_false_without_raising(public: bytes, data: bytes, signature: bytes) -> None:
    assert not is_valid_signature(public, data, signature)


def test_saving_over_a_file_that_others_can_read_makes_it_private(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.touch()
    path.chmod(0o644)
    KEY.save(path)
    assert SigningKey.load(path).public == PUBLIC


@pytest.mark.parametrize("size", [31, 33])
def test_key_file_of_wrong_length_is_rejected(tmp_path: Path, size: int) -> None:
    (tmp_path / "key").write_bytes(bytes(size))
    with pytest.raises(ConfigError, match=f"expected a key of 32 bytes, found {size}"):
        SigningKey.load(tmp_path / "key")


def write_protected(path: Path, kind: str, data: str, public: bytes = PUBLIC) -> Path:
    path.write_text(f"fleetfed-key {kind} {public.hex()}\n{data}\n")
    path.chmod(0o600)
    return path


@pytest.fixture
def token_uris(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the PKCS#11 module by a token that holds `KEY`, and return the URIs that are opened."""
    uris: list[str] = []

    def open_key(uri: str) -> SimpleNamespace:
        uris.append(uri)
        return SimpleNamespace(public=lambda: PUBLIC, sign=KEY.sign)

    monkeypatch.setitem(sys.modules, "fleetfed.shared.keystore.hsm", SimpleNamespace(TokenKey=open_key))
    return uris


def test_only_a_seed_or_a_complete_protected_key_is_a_key_file(tmp_path: Path) -> None:
    protected = write_protected(tmp_path / "key", "tpm", "ab").read_bytes()
    assert is_key_file(SEED)
    assert is_key_file(protected)
    assert not is_key_file(SEED + b"\n")
    assert not is_key_file(protected + b"more")


def test_bare_key_is_opened_by_its_path_and_needs_no_library(tmp_path: Path) -> None:
    SigningKey.from_seed(SEED).save(tmp_path / "key")
    key = SigningKey.open(str(tmp_path / "key"))
    assert key.sign(b"") == SIGNATURE
    assert not key.needs_library


def test_encrypted_key_signs_only_with_its_passphrase(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "signing.key"
    secret = tmp_path / "secret"
    monkeypatch.setattr(passphrase, "_ARGON2_MEMORY_BYTES", 8192)  # The real limit makes each attempt slow on purpose.
    monkeypatch.setenv(passphrase.FILE_ENV_VARIABLE, str(secret))
    KEY.encrypted("right").save(path)
    assert SEED.hex() not in path.read_text()
    key = SigningKey.load(path)
    assert (key.public, key.needs_library) == (PUBLIC, False)
    secret.write_text("wrong")
    with pytest.raises(ConfigError, match=r"signing\.key: the passphrase is wrong"):
        key.sign(b"")
    secret.write_text("right")
    assert key.sign(b"") == SIGNATURE


def test_only_a_key_with_a_passphrase_is_encrypted(tmp_path: Path) -> None:
    assert SigningKey.load(write_protected(tmp_path / "key", "passphrase", "ab")).is_encrypted
    assert not SigningKey.load(write_protected(tmp_path / "key", "tpm", "ab")).is_encrypted
    assert not SigningKey.from_seed(SEED).is_encrypted


def test_sealed_key_is_saved_as_the_tpm_returns_it_and_unsealed_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "key"
    unseal = Mock(return_value=SEED)
    monkeypatch.setattr(tpm, "seal", {SEED: b"\xab"}.get)
    monkeypatch.setattr(tpm, "unseal", unseal)
    KEY.sealed().save(path)
    assert path.read_text() == f"fleetfed-key tpm {PUBLIC.hex()}\nab\n"
    key = SigningKey.load(path)
    assert key.sign(b"") == key.sign(b"") == SIGNATURE
    unseal.assert_called_once_with(b"\xab", path)


def test_token_key_is_saved_as_its_uri_and_reopened_only_to_sign(tmp_path: Path, token_uris: list[str]) -> None:
    key = SigningKey.open("pkcs11:object=my key")
    assert key.sign(b"") == SIGNATURE
    key.save(tmp_path / "key")
    loaded = SigningKey.load(tmp_path / "key")
    assert loaded.needs_library
    assert token_uris == ["pkcs11:object=my key"]
    assert loaded.sign(b"") == SIGNATURE
    assert token_uris[1:] == ["pkcs11:object=my%20key"]


@pytest.mark.usefixtures("token_uris")
def test_token_key_cannot_be_given_a_passphrase() -> None:
    with pytest.raises(ConfigError, match="change its PIN instead"):
        SigningKey.open("pkcs11:object=key").encrypted("secret")


@pytest.mark.usefixtures("token_uris")
def test_protected_key_that_does_not_match_its_public_key_never_signs(tmp_path: Path) -> None:
    other = SigningKey.from_seed(bytes(32))
    key = SigningKey.load(write_protected(tmp_path / "key", "pkcs11", "pkcs11:object=key", other.public))
    for _ in range(2):
        with pytest.raises(ConfigError, match="does not match the public key"):
            key.sign(b"")


def test_protected_key_that_is_not_hex_is_reported_as_corrupt(tmp_path: Path) -> None:
    key = SigningKey.load(write_protected(tmp_path / "key", "passphrase", "not hex"))
    with pytest.raises(ConfigError, match="key is corrupt"):
        key.unlock()
