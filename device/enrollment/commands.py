"""The commands ``fleetfed-device enroll`` and ``fleetfed-device renew``."""

from __future__ import annotations

import argparse
import sys
from typing import Final

from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.device.enrollment.enroll import accept_answer, first_request, renew, renewal_request, send
from fleetfed.device.enrollment.renewal import due
from fleetfed.shared.clock import to_datetime, unix_ms
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.config import parse_proxy
from fleetfed.shared.mqtt.network import ProxyConfig
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.enrollment import (
    Purpose,
)

_ADVICE: Final = {
    RejectReason.SPENT_TOKEN: ". Ask the operator for a new token",
    RejectReason.BAD_TOKEN: ". Ask the operator for a new token",
    RejectReason.EXPIRED: ". Ask the operator for a new token",
    RejectReason.REVOKED: ". An operator removed this device from the fleet",
}


def enroll_device(options: argparse.Namespace) -> int:
    """Generate keys and obtain a certificate; return the exit code."""
    if options.response is not None:
        return _accept_file(options)
    if not options.token:
        raise ConfigError("--token is required. Ask the operator of the enrollment service for one")
    if (options.request is None) == (options.url is None):
        raise ConfigError("pass either --url to enroll online or --request FILE to enroll offline")
    if options.url is not None and options.ca is None:
        raise ConfigError("--url requires --ca FILE, the CA certificate used to verify the service")
    token = sys.stdin.readline() if options.token == "-" else options.token  # noqa: S105 - not a password
    config = EnrollmentConfig(url=options.url or "", hardware=options.hardware)
    request = first_request(options.identity, token, config=config, now=unix_ms(), seal=options.tpm)
    if options.request is not None:
        return _write_request(options, request)
    try:
        answer = send(options.url, Purpose.ENROLL, request, ca=options.ca, via=_proxy(options))
        return _print_identity(accept_answer(options.identity, answer))
    except RemoteProtocolError as error:
        raise _rejected(error) from error


def renew_device(options: argparse.Namespace) -> int:
    """Renew the certificate if that is due; return the exit code."""
    if options.response is not None:
        return _accept_file(options)
    certificate, now = Identity.load(options.identity, role=Role.DEVICE).certificate, unix_ms()
    if not options.force and options.request is None and now < due(certificate):
        hours = (due(certificate) - now) // 3_600_000
        print(f"{certificate.id}: renewal is due in {hours // 24} days {hours % 24} hours")
        return 0
    if options.request is not None:
        return _write_request(options, renewal_request(options.identity, now=now))
    try:
        return _print_identity(renew(options.identity, now=now, via=_proxy(options)))
    except RemoteProtocolError as error:
        raise _rejected(error) from error


def _proxy(options: argparse.Namespace) -> ProxyConfig:
    if options.proxy and parse_proxy(options.proxy).password:
        raise ConfigError("--proxy contains a password, which other users can see. Use --proxy-password-file")
    return options


def _rejected(error: RemoteProtocolError) -> ConfigError:
    return ConfigError(f"the enrollment service rejected the request: {error}{_ADVICE.get(error.reason, '')}")


def _write_request(options: argparse.Namespace, request: bytes) -> int:
    # It may hold the token, and may be on a USB stick, where permissions cannot be changed afterward.
    write_atomic(options.request, request, mode=0o600)
    print(f"Wrote {options.request}. Copy it to the enrollment service and run `fleetfed-enroll sign` there.")
    return 0


def _accept_file(options: argparse.Namespace) -> int:
    try:
        answer = options.response.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {options.response}: {error.strerror}") from error
    try:
        return _print_identity(accept_answer(options.identity, answer))
    except RemoteProtocolError as error:
        raise ConfigError(f"{options.response}: {error}") from error


def _print_identity(identity: Identity) -> int:
    certificate = identity.certificate
    until = to_datetime(certificate.not_after)
    print(f"{certificate.id} of {certificate.owner} at {certificate.site}, until {until:%Y-%m-%d %H:%M} UTC")
    return 0
