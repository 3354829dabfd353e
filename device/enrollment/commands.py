"""The command ``fleetfed-device renew``."""

from __future__ import annotations

import argparse
from typing import Final

from fleetfed.device.enrollment.enroll import accept_answer, renew, renewal_request
from fleetfed.device.enrollment.renewal import renewal_time
from fleetfed.shared.clock import to_datetime, unix_ms
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.config import parse_proxy
from fleetfed.shared.mqtt.network import ProxyConfig
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity

_REMEDY_BY_REASON: Final = {
    RejectReason.SPENT_TOKEN: ". Ask the operator for a new invitation",
    RejectReason.BAD_TOKEN: ". Ask the operator for a new invitation",
    RejectReason.EXPIRED: ". Ask the operator for a new invitation",
    RejectReason.REVOKED: ". An operator removed this device from the fleet",
}


def renew_device(options: argparse.Namespace) -> int:
    """Renew the certificate if that is due; return the exit code."""
    if options.response is not None:
        return _accept_file(options)
    certificate = Identity.load(options.identity, role=Role.DEVICE).certificate
    now = unix_ms()
    if not options.force and options.request is None and now < renewal_time(certificate):
        hours = (renewal_time(certificate) - now) // 3_600_000
        print(f"{certificate.id}: renewal is due in {hours // 24} days {hours % 24} hours")
        return 0
    if options.request is not None:
        return _write_request(options, renewal_request(options.identity, now=now))
    try:
        return _print_identity(renew(options.identity, now=now, via=_proxy(options)))
    except RemoteProtocolError as error:
        raise explain_rejection(error) from error


def _proxy(options: argparse.Namespace) -> ProxyConfig:
    if options.proxy and parse_proxy(options.proxy).password:
        raise ConfigError("--proxy contains a password, which other users can see. Use --proxy-password-file")
    return options


def explain_rejection(error: RemoteProtocolError) -> ConfigError:
    """Return the service's rejection with its remedy."""
    return ConfigError(f"the enrollment service rejected the request: {error}{_REMEDY_BY_REASON.get(error.reason, '')}")


def _write_request(options: argparse.Namespace, request: bytes) -> int:
    write_atomic(options.request, request, mode=0o600)
    print(f"Wrote {options.request}. Copy it to the hub and run `fleetfed enroller sign` there.")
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
