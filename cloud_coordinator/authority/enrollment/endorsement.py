"""Encrypt enrollment tokens for one TPM, after verifying its manufacturer's endorsement certificate."""

from __future__ import annotations

import base64
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from fleetfed.cloud_coordinator.authority.keys.external_ca import is_issued_by, read_certificates
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.keystore import tpm


class EndorsedTpm:
    """A TPM whose endorsement certificate was issued by a trusted manufacturer.

    Args:
        description: a file with the output of ``fleetfed-device tpm``.
        manufacturers: a file with the CA certificates that issue endorsement certificates, in PEM.

    Raises:
        ConfigError: a file is invalid, or none of these CAs issued the certificate.
    """

    def __init__(self, description: Path, manufacturers: Path) -> None:
        name, _, pem = description.read_bytes().partition(b"\n")
        try:
            self._name, certificate = bytes.fromhex(name.decode()), x509.load_pem_x509_certificate(pem)
        except ValueError as error:
            raise ConfigError(f"{description} is not the output of `fleetfed-device tpm`: {error}") from error
        if not any(is_issued_by(certificate, authority) for authority in read_certificates(manufacturers)):
            raise ConfigError(
                f"{description}: no CA in {manufacturers} signed this endorsement certificate, which names the issuer "
                f"{certificate.issuer.rfc4514_string()}. Add that CA if you trust the manufacturer"
            )
        self._key = certificate.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)

    def bind(self, secret: bytes) -> str:
        """Return the token for an invitation's secret, in a form that only this TPM can decrypt."""
        return tpm.TOKEN_SEPARATOR + base64.urlsafe_b64encode(tpm.wrap(secret, self._key, self._name)).decode()
