"""The device's own DER encoder, compared with `cryptography`."""

from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from fleetfed.device.enrollment import csr

SEED = bytes(range(32))
KEY = Ed25519PrivateKey.from_private_bytes(SEED)


def pem(key: Ed25519PrivateKey | X25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def test_a_key_is_written_and_read_as_pkcs8() -> None:
    assert csr.private_pem(SEED) == pem(KEY)
    assert csr.seed_of(pem(KEY)) == SEED


@pytest.mark.parametrize("text", [b"", pem(X25519PrivateKey.from_private_bytes(SEED))], ids=["empty", "X25519"])
def test_key_that_is_not_ed25519_is_rejected(text: bytes) -> None:
    with pytest.raises(ValueError, match="not an Ed25519 key"):
        csr.seed_of(text)


@pytest.mark.parametrize("name", ["d", "d" * 64, "é" * 32])
def test_csr_is_byte_identical_to_the_cryptography_library_output(name: str) -> None:
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    expected = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(KEY, None)
    assert csr.request(SEED, name) == expected.public_bytes(Encoding.DER)
