"""Issue TLS certificates (X.509) and revocation lists; `fleetfed.shared.trust.x509` reads them.

All keys are for the curve P-256, except those of devices, which may be Ed25519 keys.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final, Self

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from fleetfed.shared.clock import Milliseconds, to_datetime
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.expiry import UNLIMITED_LIFETIME_DAYS

_BACKDATING_PERIOD: Final = timedelta(days=20 * 365)
"""Certificates and lists start in the past, so that a machine with a stale clock accepts them. A fixed start date would
not work, because OpenSSL picks the revocation list with the latest start date."""
_DEVICE_ORGANIZATIONAL_UNIT: Final = "device"

ClientKey = ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey


@dataclass(frozen=True, slots=True)
class RevokedCertificate:
    """A revoked certificate: its serial number, and the time of the revocation (unix milliseconds)."""

    serial: int
    at: Milliseconds


class TlsAuthority:
    """A self-signed certificate with its key; times are unix milliseconds."""

    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._certificate = certificate
        self._key = key
        self.fleet = str(certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)[0].value)

    @classmethod
    def create(
        cls,
        certificate: Path,
        key: Path,
        fleet: str,
        name: str,
        *,
        now: Milliseconds,
        days: int = UNLIMITED_LIFETIME_DAYS,
        devices: bool,
    ) -> Self:
        """Create an authority and write its two files, the key last.

        Args:
            certificate, key: paths of the files; existing ones are replaced.
            fleet: the fleet's id; the organization in every certificate.
            name: name of the authority within the fleet.
            now: current time.
            days: validity.
            devices: whether to restrict the authority to device certificates, with an extended key usage and a name
                constraint in its own certificate.
        """
        private = new_key()
        at = to_datetime(now)
        subject = _name(fleet, "authority", f"{fleet} {name} CA")
        builder = (
            _builder(subject, subject, private.public_key(), at, at + timedelta(days=days))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
        )
        if devices:
            allowed = x509.NameConstraints([x509.DirectoryName(_name(fleet, _DEVICE_ORGANIZATIONAL_UNIT))], None)
            builder = builder.add_extension(allowed, critical=True).add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
            )
        authority = cls(builder.sign(private, hashes.SHA256()), private)
        write_atomic(certificate, authority.pem)
        write_key(key, private)
        return authority

    @classmethod
    def open(cls, certificate: Path, key: Path) -> Self:
        """Read the files that `create` wrote.

        Raises:
            ConfigError: a file is missing.
            StorageError: a file is corrupt, or they do not match.
        """
        try:
            private = serialization.load_pem_private_key(key.read_bytes(), password=None)
            public = x509.load_pem_x509_certificate(certificate.read_bytes())
        except OSError as error:
            raise ConfigError(
                f"{error.filename}: {error.strerror}; create the TLS authority first, or correct the path"
            ) from error
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
            raise StorageError(f"{certificate} or {key} is corrupt: {error}; restore both from a backup") from error
        if not isinstance(private, ec.EllipticCurvePrivateKey) or private.public_key() != public.public_key():
            raise StorageError(f"the key {key} does not match {certificate}; restore both from a backup")
        return cls(public, private)

    @property
    def pem(self) -> bytes:
        """Return the authority's own certificate."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    def issue(
        self, name: str, unit: str, key: ClientKey, *, now: Milliseconds, days: int, hosts: Sequence[str] = ()
    ) -> x509.Certificate:
        """Issue a certificate for a client, or for a server that is known by ``hosts``.

        Args:
            name: common name.
            unit: organizational unit: the member's role.
            key: public key of the member.
            now: current time.
            days: validity.
            hosts: names and addresses that clients connect to; empty for a client's certificate.
        """
        at = to_datetime(now)
        # A certificate that outlives its authority would stop working without a warning.
        until = min(at + timedelta(days=days), self._certificate.not_valid_after_utc)
        usage = ExtendedKeyUsageOID.SERVER_AUTH if hosts else ExtendedKeyUsageOID.CLIENT_AUTH
        builder = (
            _builder(_name(self.fleet, unit, name), self._certificate.subject, key, at, until)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
            .add_extension(self._key_identifier(), critical=False)
        )
        if hosts:
            builder = builder.add_extension(
                x509.SubjectAlternativeName(list(map(_general_name, hosts))), critical=False
            )
        return builder.sign(self._key, hashes.SHA256())

    def revocation_list(self, revoked: Iterable[RevokedCertificate], *, now: Milliseconds) -> bytes:
        """Return a revocation list, PEM. It lasts as long as the authority: an expired list rejects every client."""
        at = to_datetime(now)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._certificate.subject)
            .last_update(at - _BACKDATING_PERIOD)
            .next_update(self._certificate.not_valid_after_utc)
            .add_extension(x509.CRLNumber(now), critical=False)
            .add_extension(self._key_identifier(), critical=False)
        )
        for certificate in revoked:
            builder = builder.add_revoked_certificate(
                x509.RevokedCertificateBuilder()
                .serial_number(certificate.serial)
                .revocation_date(to_datetime(certificate.at))
                .build()
            )
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        subject_key_identifier = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(subject_key_identifier)


def read_request(der: bytes) -> tuple[ClientKey, bytes]:
    """Return the public key of a PKCS#10 request, and its DER (SubjectPublicKeyInfo); names are ignored.

    Raises:
        RemoteProtocolError: `MALFORMED`: not a request, or another key type; `BAD_SIGNATURE`: not self-signed.
    """
    try:
        request = x509.load_der_x509_csr(der)
        key = request.public_key()
        is_self_signed = request.is_signature_valid
    except (ValueError, UnsupportedAlgorithm) as error:
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the TLS certificate request is invalid: {error}") from error
    if not isinstance(key, ed25519.Ed25519PublicKey) and not (
        isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1)
    ):
        raise RemoteProtocolError(
            RejectReason.MALFORMED, "the TLS certificate request must use an Ed25519 or P-256 key"
        )
    if not is_self_signed:
        raise RemoteProtocolError(
            RejectReason.BAD_SIGNATURE, "the TLS certificate request is not signed by the key that it contains"
        )
    return key, key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def new_key() -> ec.EllipticCurvePrivateKey:
    """Return a new private key."""
    return ec.generate_private_key(ec.SECP256R1())


def write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    """Write a private key that only the owner of the file may read."""
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_atomic(path, pem, mode=0o600)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ClientKey, at: datetime, until: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(at - _BACKDATING_PERIOD)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _name(fleet: str, unit: str, common_name: str | None = None) -> x509.Name:
    names = [
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, fleet),
        x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit),
    ]
    if common_name is not None:
        names.append(x509.NameAttribute(NameOID.COMMON_NAME, common_name))
    return x509.Name(names)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
