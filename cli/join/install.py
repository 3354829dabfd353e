"""Write a service's identity and configuration into its directory. Everything is checked before anything is written."""

from __future__ import annotations

import argparse
import importlib
import os
import pwd
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.cli.join.services import JoinRecord, LocalService
from fleetfed.cli.join.settings import Table, merged, to_toml
from fleetfed.shared import config
from fleetfed.shared.clock import format_time, unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.keystore.tpm import TOKEN_MARK
from fleetfed.shared.node.hub_client import NotReachedError
from fleetfed.shared.system import console
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.identity import FLEET_FILE
from fleetfed.shared.trust.invitation import Invitation, ServiceFiles, pin

_DEVICE_SETTINGS: Final = 'identity = "identity"\nstate = "state"\n'
_READERS: Final = '[release]\ngroup = "fleetfed-device"\n'
"""Under systemd, applications read the model through the device's group."""
_HEADING: Final = "# See docs/reference/settings.md. After a change, run `fleetfed join` again.\n"
_NEEDED: Final = {
    "device": ("encodings.idna", "fleetfed.device.enrollment.invited"),
    "enroller": ("fleetfed.cloud_coordinator.authority.enrollment.enroller",),
}
_RETRY: Final = 5.0


class Installation:
    """The checked changes to one service's directory.

    Args:
        service: The service.
        invitation: None to change only the settings of a service that has joined.
        options: The command line.
        declared: Settings that replace all but the invitation's. None keeps the current file.
        changes: Settings that take precedence.

    Attributes:
        table: The resulting settings.

    Raises:
        ConfigError: The invitation is expired or does not fit this machine, or a setting is invalid.
    """

    def __init__(
        self,
        service: LocalService,
        invitation: Invitation | None,
        options: argparse.Namespace,
        *,
        declared: Table | None,
        changes: Table,
    ) -> None:
        self.service, self._invitation, self._options = service, invitation, options
        with as_owner(service.directory):
            self._record = service.record()
            self._current = config.read(service.config_file) if service.config_file.exists() else None
        self._files = self._new_files(invitation) if invitation else None
        source = self._files or self._record
        self._invited = source.settings if source else _DEVICE_SETTINGS + ("" if options.dir else _READERS)
        invited = tomllib.loads(self._invited)
        if declared is not None or self._current is None:
            base = merged(invited, declared or {})
        else:
            earlier = tomllib.loads(self._record.settings) if self._record else {}
            base = merged(self._current, {key: value for key, value in invited.items() if earlier.get(key) != value})
        self.table = merged(base, changes)
        self._config = service.validate(self.table)

    def _new_files(self, invitation: Invitation) -> ServiceFiles | None:
        """Return the invitation's files for this service, unless it has them or newer ones."""
        record, directory = self._record, self.service.directory
        if record is None and self._current is not None:
            raise ConfigError(
                f"{self.service.config_file} was not written by `fleetfed join`. Move its directory, or use --dir"
            )
        if record is not None and record.ca != invitation.ca.hex():
            raise ConfigError(
                f"this machine is a member of the fleet {record.fleet} (CA {record.ca[:8]}), but the invitation is for "
                f"{invitation.fleet} (CA {invitation.ca.hex()[:8]}). To leave the first, stop its service and delete "
                f"{directory}"
            )
        files = next((each for each in invitation.services if each.service == self.service.name), None)
        if files is not None and record is not None and files.site != record.site:
            raise ConfigError(f"this machine already runs {record.id}, so {files.id} needs another machine or --dir")
        if files is None or (record is not None and files.serial <= record.serial):
            return None
        check_date(invitation)
        return files

    def apply(self) -> bool:
        """Write the directory; return whether anything changed.

        Raises:
            ConfigError: The hub rejects the invitation.
            NotReachedError: The hub did not answer in time.
        """
        service, record = self.service, self._record
        # The directory's owner may be unable to read the software, if that is in somebody's home.
        for module in _NEEDED.get(service.name, ()):
            importlib.import_module(module)
        with as_owner(service.directory):
            if self._invitation is not None and self._files is not None:
                record = self._unpack(self._invitation, self._files)
            elif self._invitation is not None and service.name == "device":
                record = self._enroll(self._invitation)
            if record is None:
                return True
            if self._options.standby is not None and service.name == "coordinator":
                record = replace(record, standby=self._options.standby)
            if record != self._record:
                service.save_record(record)
            if self.table != self._current:
                write_atomic(service.config_file, (_HEADING + to_toml(self.table)).encode(), mode=0o600)
        return (record, self.table) != (self._record, self._current)

    def _unpack(self, invitation: Invitation, files: ServiceFiles) -> JoinRecord:
        self.service.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for name, data in files.files.items():
            write_atomic(self.service.directory / name, data, mode=0o600)
        if self.service.name == "enroller":
            from fleetfed.cloud_coordinator.authority.enrollment.enroller import create_state

            create_state(self._config, now=unix_ms())
        return JoinRecord(
            fleet=invitation.fleet,
            ca=invitation.ca.hex(),
            id=files.id,
            site=files.site,
            serial=files.serial,
            settings=files.settings,
            standby=bool(self._record and self._record.standby),
        )

    def _enroll(self, invitation: Invitation) -> JoinRecord | None:
        """Return the record of the device; None while a request file waits for its response."""
        from fleetfed.device.enrollment.hardware import hardware_name
        from fleetfed.device.enrollment.invited import InvitedDevice

        options, directory, identity = self._options, self.service.directory, self._config.identity
        board = options.hardware or hardware_name(directory)
        token = pin(invitation.token.encode()).hex()
        is_repeated = self._record is not None and (self._record.token, self._record.hardware) == (token, board)
        if (options.replace and not is_repeated) or not (identity / FLEET_FILE).exists():
            device = InvitedDevice(identity, invitation, hardware=options.hardware, seal=options.tpm)
            if options.request:
                write_atomic(options.request, device.request(), mode=0o600)
                return None
            with _removed_if_empty(directory):
                if options.response:
                    device.accept(options.response.read_bytes())
                else:
                    _retry(lambda: device.enroll(self._config.broker), options.timeout)
        name = config.read(identity / FLEET_FILE)["id"]
        if self._record is None or self._record.id != name:
            return JoinRecord(
                fleet=invitation.fleet,
                ca=invitation.ca.hex(),
                id=name,
                settings=self._invited,
                hardware=board,
                token=token,
                tpm=options.tpm or TOKEN_MARK in invitation.token,
            )
        if self._record.hardware != board:
            console.print_lines(
                f"warning: {name} enrolled on other hardware. If this disk is a copy, join again with --replace.",
                file=sys.stderr,
            )
        return self._record


def check_date(invitation: Invitation) -> None:
    """Raise `ConfigError` if the invitation has expired by this machine's clock."""
    if unix_ms() >= invitation.expires:
        raise ConfigError(
            f"the invitation expired at {format_time(invitation.expires)}, and this machine's clock reads "
            f"{format_time(unix_ms())}. Ask the operator for a new one"
        )


def _retry(attempt: Callable[[], None], seconds: float) -> None:
    """Repeat a request while the hub is starting, or limits the rate of many boards behind one address."""
    deadline, reported = time.monotonic() + seconds, ""
    while True:
        try:
            return attempt()
        except NotReachedError as error:
            if time.monotonic() + _RETRY > deadline:
                raise
            if str(error) != reported:
                reported = str(error)
                console.print_lines(f"{error}. Retrying for up to {seconds:.0f} s.", file=sys.stderr)
        time.sleep(_RETRY)


@contextmanager
def _removed_if_empty(directory: Path) -> Iterator[None]:
    """Create a private directory. If it stays empty, remove it with the parents that were created for it."""
    created = [each for each in (directory, *directory.parents) if not each.exists()]
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        yield
    finally:
        with suppress(OSError):
            for each in created:
                each.rmdir()


@contextmanager
def as_owner(directory: Path) -> Iterator[None]:
    """Let root act as a directory's owner, so that a compromised service cannot redirect writes with symlinks."""
    found = directory.stat() if directory.exists() else None
    if os.geteuid() or found is None or not found.st_uid:
        yield
        return
    importlib.import_module("encodings.utf_8_sig")
    group, groups, own = os.getegid(), os.getgroups(), [found.st_gid]
    with suppress(KeyError):
        own = os.getgrouplist(pwd.getpwuid(found.st_uid).pw_name, found.st_gid)
    os.setgroups(own)
    os.setegid(found.st_gid)
    os.seteuid(found.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)
        os.setgroups(groups)
