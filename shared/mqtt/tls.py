"""TLS contexts for clients: TLS 1.2 or later, with hostname verification that cannot be disabled."""

from __future__ import annotations

import contextlib
import logging
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust import x509
from fleetfed.shared.trust.certificates import claimed_start
from fleetfed.shared.trust.identity import CERTIFICATE_FILE

_log = logging.getLogger(__name__)

NO_CHECK_TIME_FLAG: Final = ssl.VerifyFlags(0x200000)
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Key material of one client, as PEM files.

    Attributes:
        ca: The CA certificates that the peer's certificate is verified against.
        cert: The certificate to present to the peer.
        key: The private key for ``cert``. It must be unencrypted and readable only by its owner.
        crl: The revocation lists to check the peer's certificate against. If omitted, revocation is not checked.
    """

    ca: Path
    cert: Path
    key: Path
    crl: Path | None = None


def client_context(files: TlsFiles, *, system_ca: bool = False, client_certificate: bool = True) -> ssl.SSLContext:
    """Load ``files`` for a client.

    The server's certificate has to be valid now, unless this machine's clock was never set.

    Args:
        files: the PEM files.
        system_ca: whether to trust this machine's authorities instead of ``files.ca``.
        client_certificate: whether to present ``files.cert``.

    Raises:
        ConfigError: a file is missing, unreadable, not PEM, or key and certificate do not match.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if system_ca:
        context.load_default_certs()
    else:
        _load_authorities(context, files.ca)
    if client_certificate:
        _load_identity(context, files.cert, files.key)
    if files.crl is not None:
        _load_revocations(context, files.crl)
    allow_unset_clock(context, files.cert)
    return context


def allow_unset_clock(context: ssl.SSLContext, cert: Path) -> None:
    """Ignore the server certificate's validity period if this machine's clock is earlier than ``cert``'s issue time.

    Otherwise a device without a battery-backed clock could never connect, and never learn the time.
    """
    issue_times = [0]
    with contextlib.suppress(OSError, ValueError):
        issue_times += [certificate.begins for certificate in x509.read(cert)[:1]]
        # The fleet's TLS certificates are backdated. The identity certificate has the true issue time.
        issue_times.append(claimed_start((cert.parent.parent / CERTIFICATE_FILE).read_bytes()))
    if unix_ms() < max(issue_times):
        context.verify_flags |= NO_CHECK_TIME_FLAG


def _load_authorities(context: ssl.SSLContext, ca: Path) -> None:
    """Trust the certificates in ``ca``.

    Raises:
        ConfigError: the file is missing, unreadable or holds no certificate.
    """
    _check_readable(ca, "the CA bundle (ca)")
    try:
        context.load_verify_locations(cafile=ca)
    except ssl.SSLError as error:
        raise ConfigError(f"{ca} contains no PEM certificate; copy the broker's CA certificate to that path") from error


def _load_identity(context: ssl.SSLContext, cert: Path, key: Path) -> None:
    """Present ``cert`` with ``key``. Warn if anyone but the owner can read the key.

    Raises:
        ConfigError: a file is missing or unreadable, or the key does not match the certificate.
    """
    _check_readable(cert, "the certificate (cert)")
    _check_readable(key, "the private key (key)")
    mode = key.stat().st_mode & 0o077
    if mode:
        _log.warning("%s: the private key is accessible to other users (mode %03o); run: chmod 600 %s", key, mode, key)
    try:
        # The empty password turns OpenSSL's terminal prompt into an error.
        context.load_cert_chain(cert, key, password=lambda: b"")
    except ssl.SSLError as error:
        raise ConfigError(
            f"{cert} and {key} are not a PEM certificate and its unencrypted private key ({error.reason}); reissue "
            "both together"
        ) from error


def _load_revocations(context: ssl.SSLContext, crl: Path) -> None:
    """Reject peers whose certificate is on a list in ``crl``.

    Raises:
        ConfigError: the file is missing, unreadable or holds no list.
    """
    _check_readable(crl, "the revocation list (crl)")
    try:
        context.load_verify_locations(cafile=crl)
    except ssl.SSLError as error:
        raise ConfigError(f"{crl} contains no PEM revocation list; regenerate it with the CA's tool") from error
    context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF


def _check_readable(path: Path, description: str) -> None:
    try:
        with path.open("rb") as file:
            if not file.read(1):
                raise ConfigError(f"{path}: {description} is empty; recreate it")
    except FileNotFoundError as error:
        raise ConfigError(
            f"{path}: {description} is missing; create it, or correct the path in the config file"
        ) from error
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot read {description}: {error.strerror}; check its owner and permissions"
        ) from error
