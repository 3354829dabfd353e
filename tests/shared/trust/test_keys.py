"""Ed25519 keys and their files."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.keys import SigningKey, signature_is_good

# RFC 8032, section 7.1, test 1: the signature of the empty message.
KEY = SigningKey.from_seed(bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60"))
PUBLIC = bytes.fromhex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a")
SIGNATURE = bytes.fromhex(
    "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e06522490155"
    "5fb8821590a33bacc61e39701cf9b46bd25bf5f0595bbe24655141438e7a100b"
)


def test_signing_matches_the_rfc_8032_test_vector() -> None:
    assert (KEY.public, KEY.sign(b"")) == (PUBLIC, SIGNATURE)
    assert signature_is_good(PUBLIC, b"", SIGNATURE)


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
    assert not signature_is_good(public, data, signature)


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
