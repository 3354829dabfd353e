"""One TLS authority: its constraints, its files, and the requests that it reads."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID
from fleetfed_testing.key_directory import NOW

from fleetfed.cloud_coordinator.authority.keys.tls_authority import (
    RevokedCertificate,
    TlsAuthority,
    new_key,
    read_request,
    write_key,
)
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.errors import RejectReason, RemoteProtocolError, StorageError


def create(directory: Path, *, devices: bool = False) -> TlsAuthority:
    return TlsAuthority.create(directory / "ca.crt", directory / "ca.key", "demo", "test", now=NOW, devices=devices)


def request_for(key: Any) -> bytes:
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, algorithm)
    return request.public_bytes(serialization.Encoding.DER)


def test_device_ca_certificate_has_name_usage_and_path_constraints(tmp_path: Path) -> None:
    extensions = x509.load_pem_x509_certificate(create(tmp_path, devices=True).pem).extensions
    constraints = extensions.get_extension_for_class(x509.NameConstraints)
    assert constraints.critical
    assert [each.value.rfc4514_string() for each in constraints.value.permitted_subtrees or ()] == ["OU=device,O=demo"]
    assert list(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [ExtendedKeyUsageOID.CLIENT_AUTH]
    assert extensions.get_extension_for_class(x509.BasicConstraints).value.path_length == 0


def test_a_reopened_authority_signs_certificates_and_lists_as_the_same_issuer(tmp_path: Path) -> None:
    own = x509.load_pem_x509_certificate(create(tmp_path).pem)
    authority = TlsAuthority.open(tmp_path / "ca.crt", tmp_path / "ca.key")
    issued = authority.issue("d-07", "device", new_key().public_key(), now=NOW, days=1)
    issued.verify_directly_issued_by(own)
    crl = x509.load_pem_x509_crl(authority.revocation_list([RevokedCertificate(issued.serial_number, NOW)], now=NOW))
    key: Any = own.public_key()
    assert crl.is_signature_valid(key)
    assert [each.serial_number for each in crl] == [issued.serial_number]
    assert crl.next_update_utc == datetime.fromtimestamp((NOW + 36_500 * DAY_MS) / 1000, UTC)


def test_the_key_of_another_authority_is_rejected(tmp_path: Path) -> None:
    create(tmp_path)
    write_key(tmp_path / "ca.key", new_key())
    with pytest.raises(StorageError, match="does not match"):
        TlsAuthority.open(tmp_path / "ca.crt", tmp_path / "ca.key")


@pytest.mark.parametrize("generate", [new_key, ed25519.Ed25519PrivateKey.generate], ids=["P-256", "Ed25519"])
def test_csr_is_accepted_only_with_a_valid_signature(generate: Callable[[], Any]) -> None:
    key = generate()
    request = request_for(key)
    public, der = read_request(request)
    assert public == key.public_key() == serialization.load_der_public_key(der)
    with pytest.raises(RemoteProtocolError) as caught:
        read_request(request[:-1] + bytes([request[-1] ^ 1]))
    assert caught.value.reason is RejectReason.BAD_SIGNATURE


def test_garbage_or_unsupported_curve_csr_is_rejected_as_malformed() -> None:
    for request in (b"garbage", request_for(ec.generate_private_key(ec.SECP384R1()))):
        with pytest.raises(RemoteProtocolError) as caught:
            read_request(request)
        assert caught.value.reason is RejectReason.MALFORMED
