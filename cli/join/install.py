"""Write a service's identity, settings and record. Everything is checked before anything is written."""

from __future__ import annotations

import argparse
import importlib
import sys
import tomllib
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from fleetfed.cli.join import repair
from fleetfed.cli.join.anchor import Anchor, Offer
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.services import JoinRecord, LocalService
from fleetfed.cli.join.settings import SettingsFile, Table
from fleetfed.shared.clock import format_time, unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.invitation import Invitation, ServiceFiles, pin
from fleetfed.shared.trust.invitation_content import required_files

_DEVICE_SETTINGS_TOML: Final = 'identity = "identity"\nstate = "state"\n'
_RELEASE_GROUP_TOML: Final = '[release]\ngroup = "fleetfed-device"\n'
"""Under systemd, applications read the model through the device's group."""
_PRELOADED_MODULES: Final = {
    "device": ("encodings.idna", "securesystemslib.signer", "tuf.api.serialization.json", "tomlkit"),
    "enroller": ("fleetfed.cloud_coordinator.authority.enrollment.enroller",),
}
"""Imported before switching to a directory's owner, who may be unable to read software in a home directory."""
_RUN_AS_OWNER_TIMEOUT_SECONDS: Final = 120.0


class Installation:
    """The planned changes to one service. The constructor validates them, and `apply` writes them.

    Args:
        service: The service.
        invitation: The invitation, or None to change only the settings of a service that has joined.
        options: The command line.
        joined: The records of all services on this machine.
        declared: The table from ``--settings``, applied on top of the invitation's. None keeps the current file.
        changes: The settings from ``--set`` and ``--data``, which override all others.

    Attributes:
        service: The service. While an upgrade tries new settings, it `is_staged`.
        table: The resulting settings.
        has_changes: Whether the command line sets any of them.

    Raises:
        ConfigError: The invitation is expired or does not fit this machine, or a setting is invalid.
    """

    def __init__(
        self,
        service: LocalService,
        invitation: Invitation | None,
        options: argparse.Namespace,
        *,
        joined: Mapping[LocalService, JoinRecord],
        declared: Table | None,
        changes: Table,
    ) -> None:
        self.service = service
        self._invitation = invitation
        self._options = options
        self._record = joined.get(service)
        self._settings = SettingsFile(service)
        self._anchors = [record.anchor for other, record in joined.items() if other != service]
        if self._record is not None:
            self._anchors.insert(0, self._record.anchor)

        self._files: ServiceFiles | None = None
        self._is_new = False
        self._next_record = self._record
        if invitation is not None:
            _check_fleet(invitation, joined)
            self._plan_files(invitation)

        earlier_settings = self._record.settings if self._record else ""
        if self._next_record is not None:
            self._invited_settings = self._next_record.settings
        elif options.dir:
            self._invited_settings = _DEVICE_SETTINGS_TOML
        else:
            self._invited_settings = _DEVICE_SETTINGS_TOML + _RELEASE_GROUP_TOML
        self.table = self._settings.combine(
            invited=tomllib.loads(self._invited_settings),
            earlier=tomllib.loads(earlier_settings or self._invited_settings),
            declared=declared,
            changes=changes,
        )
        self._config = service.validate(self.table)
        self.has_changes = bool(changes)
        self._is_trial = bool(options.upgrade_from and changes) and self.table != self._settings.current

    def _plan_files(self, invitation: Invitation) -> None:
        """Decide whether the invitation installs a new identity, repairs the current one, or is outdated."""
        record = self._record
        files = _files_for(self.service, invitation)
        has_lost_record = record is None and self._settings.current is not None
        if has_lost_record and not self._has_identity(files):
            raise ConfigError(
                f"{self.service.settings_file} was not written by `fleetfed join` with this invitation. Move its "
                "directory, or use --dir"
            )
        if files is None:
            return

        offer = Offer.of(invitation)
        accepted = [recorded.accept(offer) for recorded in self._anchors]
        anchor = accepted[0] if accepted else Anchor.first(offer)
        if record is not None and files.site != record.site:
            raise ConfigError(f"this machine already runs {record.id}, so {files.id} needs another machine or --dir")
        key_hash = pin(files.files["identity/signing.key"]).hex()
        if record is not None and anchor.authority == record.anchor.authority:
            if files.serial < record.serial:
                console.print_lines(
                    f"Kept {record.id}, which is newer than the invitation's {files.id}.", file=sys.stderr
                )
                return
            # A restored key directory can repeat a serial number, so only the key identifies the same invitation.
            if key_hash == record.token:
                self._files = files
                return

        self._files = files
        self._is_new = not has_lost_record
        if self._is_new:
            check_date(invitation)
        self._next_record = JoinRecord(
            fleet=invitation.fleet,
            ca=invitation.ca.hex(),
            anchor=anchor,
            id=files.id,
            site=files.site,
            serial=files.serial,
            settings=files.settings,
            token=key_hash,
            standby=bool(record and record.standby),
        )

    def _has_identity(self, files: ServiceFiles | None) -> bool:
        """Return whether the directory holds the invitation's identity, or for a device, any enrolled identity."""
        identity = self.service.directory / "identity"

        def matches_identity() -> bool:
            if files is None:
                return (identity / "enroll.toml").is_file()
            key = identity / "signing.key"
            return key.is_file() and key.read_bytes() == files.files["identity/signing.key"]

        return bool(as_owner(self.service.directory, matches_identity))

    def apply(self) -> bool:
        """Write the service's files; return whether anything changed.

        Raises:
            ConfigError: The hub rejects the invitation, or the installation is corrupt beyond repair.
            NotReachedError: The hub did not answer in time.
        """
        service = self.service
        record = self._next_record
        for module in _PRELOADED_MODULES.get(service.name, ()):
            importlib.import_module(module)
        restored = []
        if self._files is not None:
            restored = as_owner(service.directory, self._write_files, seconds=_RUN_AS_OWNER_TIMEOUT_SECONDS)
        elif self._invitation is not None and service.name == "device":
            record = self._enroll(self._invitation)
        if record is None:
            return True
        if service.name == "device":
            restored = self._repair_device(record)
            if record.name and not self._config.share_name:
                console.print_lines(
                    "warning: operators already know this device's name. Only `fleetfed fleet withdraw` deletes it.",
                    file=sys.stderr,
                )
        for name in restored:
            console.print_lines(f"Restored {service.directory / str(name)}.", file=sys.stderr)
        self._check_intact()

        if self._options.standby is not None and service.name == "coordinator":
            record = replace(record, standby=self._options.standby)
        if self._record is None:
            # Save the record first. After a crash, settings without a record would look like a manual setup.
            service.save_record(record)
        if self._settings.current is None and self._record is not None:
            console.print_lines(f"warning: {service.settings_file} was missing. Check its settings.", file=sys.stderr)
        if self._is_trial:
            self.service = replace(service, is_staged=True)
        if self.table != self._settings.current:
            self.service.save_settings(self._settings.text_for(self.table))
        if self._record is not None and record != self._record:
            # Update the record last, because a retry applies only invited settings that differ from the record's.
            service.save_record(record)
        return bool(restored) or record != self._record or self.table != self._settings.current

    def keep_settings(self) -> None:
        """Make the settings that an upgrade has tried the service's own."""
        if self.service.is_staged:
            self.service = replace(self.service, is_staged=False)
            self.service.save_settings(self._settings.text_for(self.table))

    def _write_files(self) -> list[str]:
        """Write a new identity, or repair the current one; return the names of the restored files."""
        directory = self.service.directory
        restored = []
        files = self._files.files if self._files else {}
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        if self._is_new:
            for name, data in repair.without_stale_authority_files(directory, files).items():
                write_atomic(directory / name, data, mode=0o600)
        else:
            restored = repair.restore(directory, files)
        if self.service.name == "enroller":
            self._prepare_enroller()
        return restored

    def _prepare_enroller(self) -> None:
        from fleetfed.cloud_coordinator.authority.enrollment.enroller import create_state

        if self._is_new:
            create_state(self._config, now=unix_ms())
        elif not (self._config.state / "ca.key").exists():
            # Do not create a new CA: it would lock out every device until that device renews its certificate.
            raise ConfigError(
                f"{self._config.state} has lost the hub's CA key. Restore that directory from a backup, or join with a "
                "new invitation from `fleetfed invite hub`"
            )

    def _enroll(self, invitation: Invitation) -> JoinRecord | None:
        """Return the record of the device; None while a request file waits for its response."""
        from fleetfed.cli.join.device import DeviceJoin

        def enroll() -> str:
            device = DeviceJoin(self.service, self._config, invitation, self._options, self._anchors)
            record = device.run(self._record, self._invited_settings)
            return record.to_json() if record else ""

        text = as_owner(self.service.directory, enroll, seconds=self._options.timeout + _RUN_AS_OWNER_TIMEOUT_SECONDS)
        return JoinRecord.from_json(str(text)) if text else None

    def _repair_device(self, record: JoinRecord) -> list[str]:
        from fleetfed.cli.join.device import restore_public_files

        directory = self.service.directory
        return list(
            as_owner(
                directory, lambda: restore_public_files(self._config, record), seconds=_RUN_AS_OWNER_TIMEOUT_SECONDS
            )
        )

    def _check_intact(self) -> None:
        """Raise `ConfigError` if a file of the identity is missing or corrupt."""
        name = self.service.name
        identity = self._config.identity
        # A device's identity has the same files as a gateway's.
        required = required_files("gateway" if name == "device" else name)
        names = [path.removeprefix("identity/") for path in required]
        corrupt = as_owner(self.service.directory, lambda: repair.corrupt_files(identity, names))
        if not corrupt:
            return
        if name == "device":
            remedy = (
                "Have the device revoked, and join with a new invitation from `fleetfed invite device` and --replace"
            )
        else:
            remedy = "Join again with this machine's latest invitation, or with a new one from `fleetfed invite`"
        raise ConfigError(f"{identity / str(corrupt[0])} is missing or corrupt. {remedy}")


def _files_for(service: LocalService, invitation: Invitation) -> ServiceFiles | None:
    for files in invitation.services:
        if files.service == service.name:
            return files
    return None


def _check_fleet(invitation: Invitation, joined: Mapping[LocalService, JoinRecord]) -> None:
    for service, record in joined.items():
        if record.ca != invitation.ca.hex():
            raise ConfigError(
                f"this machine is a member of the fleet {record.fleet} (CA {record.ca[:8]}), but the invitation is for "
                f"{invitation.fleet} (CA {invitation.ca.hex()[:8]}). To leave the first, stop its service and delete "
                f"{service.directories_text}"
            )


def check_date(invitation: Invitation) -> None:
    """Raise `ConfigError` if the invitation has expired by this machine's clock."""
    if unix_ms() >= invitation.expires:
        raise ConfigError(
            f"the invitation expired at {format_time(invitation.expires)}, and this machine's clock reads "
            f"{format_time(unix_ms())}. Ask the operator for a new one"
        )
