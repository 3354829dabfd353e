"""Reject options that contradict each other, the invitation or this machine."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterable
from typing import Final

from fleetfed.cli.join.services import LocalService
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console
from fleetfed.shared.system.files import other_owner
from fleetfed.shared.trust.invitation import Invitation

_SHARED_HOST_MESSAGE: Final = (
    "Whoever controls a host with the coordinator and the hub or a gateway can read single updates"
)
_MAX_SOAK_SECONDS: Final = 86_400


def check_options(options: argparse.Namespace, invitation: Invitation | None, services: list[LocalService]) -> None:
    """Raise `ConfigError` for the first option that cannot be used."""
    _check_device_options(options, invitation)
    if options.upgrade_from:
        _check_upgrade(options, invitation)
    if not 0 <= options.soak <= _MAX_SOAK_SECONDS or (options.soak and options.dir):
        raise ConfigError(f"--soak takes 0 to {_MAX_SOAK_SECONDS} seconds, and cannot be combined with --dir")
    if options.run:
        _check_run(options, services)
    if options.first_boot and (options.dir or options.hardware or options.request or options.response):
        raise ConfigError("--first-boot cannot be combined with --dir, --hardware, --request or --response")
    is_first_identity = options.first_boot or (options.request and not options.replace)
    if is_first_identity and services[0].record():
        raise ConfigError(
            f"this machine already has an identity. Stop the device, and delete {services[0].directories_text}"
        )


def _check_device_options(options: argparse.Namespace, invitation: Invitation | None) -> None:
    invites_device = invitation is not None and not invitation.services
    for name in ("first_boot", "replace", "hardware", "tpm", "request", "response"):
        if getattr(options, name) and not invites_device:
            raise ConfigError(f"--{name.replace('_', '-')} needs the output of `fleetfed invite device`")


def _check_upgrade(options: argparse.Namespace, invitation: Invitation | None) -> None:
    if invitation or options.dir or options.settings or options.data:
        raise ConfigError("--upgrade-from takes no invitation, --dir, --settings or --data. Change settings with --set")
    if not os.path.isfile(options.upgrade_from):
        raise ConfigError(f"--upgrade-from: {options.upgrade_from} is not a file. Pass the old release's bin/fleetfed")


def _check_run(options: argparse.Namespace, services: list[LocalService]) -> None:
    if options.dir is None or services[0].name == "operator":
        raise ConfigError("--run needs --dir DIRECTORY, and the invitation of a server or a device")
    for service in services:
        if other_owner(service.directory):
            raise ConfigError(
                f"--run would let root run the settings in {service.directory}, which another account controls. "
                "Run the "
                "command as that account"
            )


def check_host(options: argparse.Namespace, services: list[LocalService], *, joined: Iterable[LocalService]) -> None:
    """Require ``--one-host`` when the coordinator first shares this machine with the hub or a gateway."""
    before = {service.name for service in joined}
    after = before | {service.name for service in services}
    if _is_shared(after) and not _is_shared(before):
        if not options.one_host:
            raise ConfigError(f"{_SHARED_HOST_MESSAGE}. Use another host, or accept that with --one-host")
        console.print_lines(f"warning: {_SHARED_HOST_MESSAGE}.", file=sys.stderr)


def _is_shared(names: set[str]) -> bool:
    return "coordinator" in names and not names.isdisjoint({"enroller", "gateway"})
