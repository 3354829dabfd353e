"""Make requests to enroll a device or to renew its certificate, send them, and store the answers.

The device makes its keys itself, and the private ones never leave it. A request is on disk before it is sent, so a
device that loses power, or never gets the answer, sends the same bytes again and gets the same answer.

::

    identity/
      enroll.toml       URL of the enrollment service, and name of the hardware
      broker.toml       the broker of the device's site
      request.bin      a request without an answer yet

The invitation's private key is used once, in memory, and is never written here.

A renewal replaces each file in one step, and a power cut leaves a usable identity. Messages that were signed before the
renewal carry the old certificate and stay valid until it expires.
"""

from __future__ import annotations

import base64
import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final

from fleetfed.device.enrollment import csr
from fleetfed.device.enrollment.config import CONFIG_FILE, EnrollmentConfig
from fleetfed.device.enrollment.hardware import hardware_name
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.keystore import tpm
from fleetfed.shared.mqtt.assignment import assign_broker
from fleetfed.shared.mqtt.network import ProxyConfig
from fleetfed.shared.mqtt.tls import NO_CHECK_TIME_FLAG, TlsFiles, allow_unset_clock, client_context
from fleetfed.shared.node.hub_client import TIMEOUT_SECONDS, HubClient, hub_address
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import admission, certificates, x509
from fleetfed.shared.trust.certificates import Certificate, Role
from fleetfed.shared.trust.device_names import safe_name
from fleetfed.shared.trust.enrollment import ANSWER_SEAL, REQUEST_SEAL
from fleetfed.shared.trust.identity import FLEET_FILE, KEY_FILE, TLS_DIRECTORY, Identity
from fleetfed.shared.trust.invitation import Invitation, pin, trust_pin
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.enrollment import (
    TOKEN_BYTES,
    EnrollAnswer,
    EnrollRequest,
    Purpose,
)
from fleetfed.shared.wire.envelope import digest

PENDING_REQUEST_FILE: Final = "request.bin"
_MAX_CERTIFICATE_EXPIRY_UNIX_MS: Final = 1 << 47
"""A day in the year 6429. With much later dates, the device's clock would overflow."""
URL_PATH_BY_PURPOSE: Final = {Purpose.ENROLL: "/v1/enroll", Purpose.RENEW: "/v1/renew"}


# --- Requests --------------------------------------------------------------------------------------------------------


def first_request(
    directory: Path, token: str, *, config: EnrollmentConfig, now: Milliseconds, seal: bool = False
) -> bytes:
    """Make the device's keys and a request to enroll it with a token; both are durable when this returns.

    Args:
        directory: the identity directory, created if it is missing.
        token: the invitation's token.
        config: stored in the directory, for renewals.
        now: unix milliseconds.
        seal: whether to seal the signing key to the TPM. A token that is encrypted for a TPM always seals it.

    Raises:
        ConfigError: the directory holds an identity already, the token is malformed, or the TPM fails.
    """
    if (directory / FLEET_FILE).exists():
        raise ConfigError(
            f"{directory} already has an identity. Run `fleetfed-device renew`, or choose an empty directory"
        )
    invitation = admission.invitation_key(_open_token(token))
    hardware = config.hardware or hardware_name(directory.parent)
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    pending = _read_pending(directory)
    if pending is None or pending.invitation != invitation.public:
        # Use new keys: a hub that kept an earlier request would otherwise hold two admissions of one key.
        for name in (PENDING_REQUEST_FILE, KEY_FILE, f"{TLS_DIRECTORY}/key.pem"):
            (directory / name).unlink(missing_ok=True)
    if seal or tpm.TOKEN_SEPARATOR in token:
        key, _ = _load_or_create_keys(directory)
        key.sealed().save(directory / KEY_FILE)
    withholds_now = pending is not None and pending.name and not config.name
    if (
        pending is not None
        and (pending.invitation, pending.hardware) == (invitation.public, hardware)
        and not withholds_now
    ):
        # The answer to this request was lost; the same bytes get the same answer.
        return (directory / PENDING_REQUEST_FILE).read_bytes()
    key, tls_seed = _load_or_create_keys(directory)
    request = REQUEST_SEAL.close(
        EnrollRequest(
            purpose=Purpose.ENROLL,
            hardware=hardware,
            tls_request=csr.request(tls_seed, "device"),
            invitation=invitation.public,
            endorsement=admission.endorse(invitation, key.public),
            nonce=os.urandom(16),
            name=config.name,
            issued_at=now,
        ),
        key,
    )
    config.save(directory)
    write_atomic(directory / PENDING_REQUEST_FILE, request, mode=0o600)
    return request


def renewal_request(directory: Path, *, now: Milliseconds) -> bytes:
    """Make a request to renew the identity in a directory, signed by its key; durable when this returns.

    Raises:
        ConfigError: the directory has no identity, or one that was not enrolled.
    """
    identity = Identity.load(directory, role=Role.DEVICE)
    certificate = identity.certificate
    if not identity.issuer_key:
        raise ConfigError(
            f"the identity in {directory} was issued directly by the authority, not through enrollment. Renew it "
            "with `fleetfed keys renew-certificates`"
        )
    config = EnrollmentConfig.load(directory)
    hardware = config.hardware or hardware_name(directory.parent)
    _, tls_seed = _load_or_create_keys(directory)
    request = REQUEST_SEAL.close(
        EnrollRequest(
            purpose=Purpose.RENEW,
            fleet=certificate.fleet,
            hardware=hardware,
            tls_request=csr.request(tls_seed, certificate.id),
            certificate=identity.encoded_certificate,
            nonce=os.urandom(16),
            name=safe_name(config.name),
            issued_at=now,
        ),
        identity.key,
    )
    write_atomic(directory / PENDING_REQUEST_FILE, request, mode=0o600)
    return request


def _open_token(token: str) -> bytes:
    """Return the secret of a token, which may be encrypted for this TPM."""
    try:
        secret = base64.urlsafe_b64decode(token.removeprefix(tpm.TOKEN_SEPARATOR) + "==")
    except ValueError:
        secret = b""
    if secret and token.startswith(tpm.TOKEN_SEPARATOR):
        secret = tpm.unwrap(secret)
    if len(secret) != TOKEN_BYTES:
        raise ConfigError("the invitation has no valid token. Ask the operator for a new one")
    return secret


def _read_pending(directory: Path) -> EnrollRequest | None:
    try:
        data = (directory / PENDING_REQUEST_FILE).read_bytes()
    except FileNotFoundError:
        return None
    try:
        return REQUEST_SEAL.open(data).body
    except RemoteProtocolError:
        return None


def _load_or_create_keys(directory: Path) -> tuple[SigningKey, bytes]:
    """Return the signing key and the seed of the TLS key; make them if they are missing."""
    path = directory / KEY_FILE
    tls_path = directory / TLS_DIRECTORY / "key.pem"
    if not path.exists():
        SigningKey.generate().save(path)
    if not tls_path.exists():
        write_atomic(tls_path, csr.private_pem(os.urandom(32)), mode=0o600)
    key = SigningKey.load(path)
    # The device's service can write this file. A library named in it would be loaded by `sudo fleetfed join`, outside
    # the service's sandbox.
    if key.needs_library:
        raise ConfigError(f"{path} names a PKCS#11 library, but a device generates its own key. Delete {directory}")
    try:
        return key, csr.seed_of(tls_path.read_bytes())
    except ValueError as error:
        raise ConfigError(f"{tls_path}: {error}. Expected a key generated by `fleetfed join`") from error


def send(
    url: str,
    purpose: Purpose,
    request: bytes,
    *,
    ca: Path,
    via: ProxyConfig | None = None,
    timeout: float = TIMEOUT_SECONDS,
) -> bytes:
    """Send a request to the enrollment service and return its answer.

    Args:
        url: ``https://host:port``.
        purpose: enrollment or renewal.
        request: the signed request.
        ca: file of the only authority that is trusted to certify the service.
        via: the settings that name a proxy.
        timeout: seconds for each network operation.

    Raises:
        ConfigError: the URL or the file is wrong, or the proxy cannot connect.
        RemoteProtocolError: the service rejects the request.
        NotReachedError: the service did not answer.
    """
    try:
        context = ssl.create_default_context(cafile=ca)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"cannot load {ca}: {error}. Copy the fleet's CA file to this path") from error
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if purpose is Purpose.RENEW:
        allow_unset_clock(context, ca.with_name("cert.pem"))
    else:
        # A board's clock may be unset at its first boot. The service checks the invitation's date.
        context.verify_flags |= NO_CHECK_TIME_FLAG
    return HubClient(url, context, via, timeout).request(URL_PATH_BY_PURPOSE[purpose], request)


# --- Answers ---------------------------------------------------------------------------------------------------------


def accept_answer(directory: Path, data: bytes, invitation: Invitation | None = None) -> Identity:
    """Verify an answer and store the identity that it holds; after a crash, call this again with the same answer.

    Args:
        directory: the directory in which the request was made.
        data: the answer.
        invitation: pins the CA, the trust metadata and the revocation list of a first answer.

    Raises:
        ConfigError: the directory has no request that waits for an answer.
        RemoteProtocolError: the answer is to another request, or is not valid.
    """
    try:
        request = (directory / PENDING_REQUEST_FILE).read_bytes()
    except OSError as error:
        raise ConfigError(f"{directory} has no pending request. Run `fleetfed join` first") from error
    sealed = ANSWER_SEAL.open(data)
    answer = sealed.body
    if answer.request != digest(request):
        raise RemoteProtocolError(RejectReason.WRONG_SENDER, "the response does not match the pending request")
    key, _ = _load_or_create_keys(directory)
    certificate = _checked_certificate(answer, sealed.key, key.public)
    pins = pin(answer.tls_authorities), trust_pin(answer.authority, answer.root, answer.bundle, answer.revocations)
    if invitation is not None and pins != (invitation.ca, invitation.root):
        raise RemoteProtocolError(
            RejectReason.WRONG_FLEET, "the response has another CA, root, policy or revocation list than the invitation"
        )
    before = None
    spent = answer.spent
    root = answer.root
    bundle = answer.bundle
    revocations = answer.revocations
    if (directory / FLEET_FILE).exists():
        before = Identity.load(directory)
        if (before.authority_key, before.certificate.id) != (answer.authority, certificate.id):
            raise RemoteProtocolError(
                RejectReason.BAD_CERTIFICATE, "the response is from a different authority or for a different device"
            )
        # Keep these values: a compromised hub must not change them, because the next hub could not undo the change.
        spent = before.spent
        root = before.root
        bundle = before.bundle
        revocations = before.revocations
    else:
        write_atomic(directory / TLS_DIRECTORY / "ca.pem", answer.tls_authorities)
    _check_tls(directory, answer.tls_certificate)
    url = EnrollmentConfig.load(directory).url
    if answer.broker_port and (answer.broker_host or url):
        assign_broker(directory, answer.broker_host or hub_address(url)[0], answer.broker_port)
    tls_file = directory / TLS_DIRECTORY / "cert.pem"
    if not tls_file.is_file() or tls_file.read_bytes() != answer.tls_certificate:
        write_atomic(tls_file, answer.tls_certificate)
    if before is not None and before.encoded_certificate == answer.certificate:
        (directory / PENDING_REQUEST_FILE).unlink()
        return before
    identity = Identity(
        key=key,
        certificate=certificate,
        encoded_certificate=answer.certificate,
        authority_key=answer.authority,
        issuer_key=sealed.key,
        spent=spent,
        root=root,
        bundle=bundle,
        revocations=revocations,
    )
    if before is not None and before.issuer_key != identity.issuer_key:
        before.save(directory, next_issuer=identity.issuer_key)
    identity.save(directory)
    (directory / PENDING_REQUEST_FILE).unlink()
    return identity


def _checked_certificate(answer: EnrollAnswer, signer: bytes, own_key: bytes) -> Certificate:
    """Return the certificate in an answer, if a hub of the fleet issued it for this key and the authority admits it."""
    issuer = certificates.verify(answer.issuer, answer.authority)
    if issuer.role is not Role.ENROLLER or issuer.public_key != signer:
        raise RemoteProtocolError(RejectReason.WRONG_ROLE, "the response was not signed by an enrollment service")
    certificate = certificates.verify(answer.certificate, signer)
    if certificate.role is not Role.DEVICE or certificate.public_key != own_key:
        raise RemoteProtocolError(RejectReason.BAD_CERTIFICATE, "the certificate does not match the request")
    if not admission.is_admitted(admission.claimed_by(certificate), certificate.fleet, answer.authority):
        raise RemoteProtocolError(RejectReason.BAD_CERTIFICATE, "the authority did not admit this certificate")
    if not certificate.not_before < certificate.not_after < _MAX_CERTIFICATE_EXPIRY_UNIX_MS:
        raise RemoteProtocolError(RejectReason.BAD_CERTIFICATE, "the certificate has impossible dates")
    return certificate


def _check_tls(directory: Path, certificate: bytes) -> None:
    """Load a TLS certificate as the device's next start would, before it replaces the current one."""
    tls = directory / TLS_DIRECTORY
    staged = tls / "cert.pem.new"
    staged.write_bytes(certificate)
    try:
        client_context(TlsFiles(ca=tls / "ca.pem", cert=staged, key=tls / "key.pem"))
        x509.read(staged)
    except (ConfigError, OSError, ValueError) as error:
        raise RemoteProtocolError(
            RejectReason.BAD_CERTIFICATE, f"the TLS certificate cannot be loaded: {error}"
        ) from error
    finally:
        staged.unlink()


def renew(
    directory: Path,
    *,
    now: Milliseconds,
    via: ProxyConfig | None = None,
    ask: Callable[[str, bytes], bytes] | None = None,
) -> Identity:
    """Renew the identity in a directory at the service that it was enrolled at.

    Args:
        directory: the identity directory.
        now: unix milliseconds.
        via: the settings that name a proxy.
        ask: sends a request to a URL and returns the answer; HTTPS by default.

    Raises:
        ConfigError: the directory holds no enrolled identity, or no URL of a service.
        RemoteProtocolError: the service rejects the request.
        NotReachedError: the service did not answer.
    """
    url = EnrollmentConfig.load(directory).url
    if not url:
        raise ConfigError(
            f"{directory / CONFIG_FILE} has no service URL. Renew offline with --request FILE and --response FILE"
        )
    request = renewal_request(directory, now=now)
    if ask is None:
        answer = send(url, Purpose.RENEW, request, ca=directory / TLS_DIRECTORY / "ca.pem", via=via)
    else:
        answer = ask(url, request)
    return accept_answer(directory, answer)
