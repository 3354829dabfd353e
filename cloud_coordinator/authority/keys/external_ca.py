"""Read and verify the certificates and revocation lists of CAs outside the fleet."""

from __future__ import annotations

from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding

from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.errors import ConfigError


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file.

    Raises:
        ConfigError: the file contains no valid certificate.
    """
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except ValueError as error:
        raise ConfigError(f"{path} contains no valid certificate; expected CA certificates in PEM format") from error


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether ``issuer`` signed ``certificate``."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def is_list_signed(revoked: x509.CertificateRevocationList, authorities: list[x509.Certificate]) -> bool:
    """Return whether one of these CAs signed a revocation list."""
    keys = (authority.public_key() for authority in authorities if authority.subject == revoked.issuer)
    return any(revoked.is_signature_valid(key) for key in keys)  # type: ignore[arg-type]


def read_authority(chain: Path, crl: Path, *, now: Milliseconds) -> tuple[bytes, bytes]:
    """Return a CA's certificate chain and its revocation list (PEM or DER), both as PEM.

    If the file has several lists, the last one is used. In a site broker's files, that is the enrollment service's
    list.

    Raises:
        ConfigError: the chain has no root, or the list is invalid, has expired or is from another CA.
    """
    certificates = read_certificates(chain)
    data = crl.read_bytes()
    if not any(certificate.issuer == certificate.subject for certificate in certificates):
        raise ConfigError(f"{chain} has no root certificate, which brokers need; append the rest of the chain")
    try:
        last = data.rfind(b"-----BEGIN X509 CRL")
        revoked = x509.load_pem_x509_crl(data[last:]) if last >= 0 else x509.load_der_x509_crl(data)
    except ValueError as error:
        raise ConfigError(f"{crl} is not a revocation list; expected PEM or DER format") from error
    if not is_list_signed(revoked, certificates):
        raise ConfigError(f"{crl} was not signed by a CA in {chain}; use the list of the CA that issues to members")
    valid_until = int(revoked.next_update_utc.timestamp() * 1000) if revoked.next_update_utc else 0
    if valid_until <= now:
        raise ConfigError(f"{crl} is valid only until {format_time(valid_until)}; get the CA's current list")
    # If a root CA signed the revocation list, keep only that root. Otherwise keep the whole chain.
    certificates = [
        certificate for certificate in certificates if certificate.subject == certificate.issuer == revoked.issuer
    ] or certificates
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates), revoked.public_bytes(
        Encoding.PEM
    )
