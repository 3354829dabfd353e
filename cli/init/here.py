"""Set up a fleet on this machine, by passing invitations to `fleetfed join`. Every step is safe to repeat."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import click

from fleetfed.cli import exits
from fleetfed.cli.init import resume
from fleetfed.cli.init.new_fleet import NewFleet
from fleetfed.cli.init.ports import check_ports
from fleetfed.cli.init.sudo import as_operator
from fleetfed.cli.join import systemd
from fleetfed.cli.join.parser import INVITATION_VARIABLE
from fleetfed.cli.join.prepare import check_settings
from fleetfed.cli.join.services import SERVERS_AND_DEVICE, JoinRecord
from fleetfed.cli.join.settings import parse_changes
from fleetfed.cli.options.servers import read_inputs
from fleetfed.cloud_coordinator.authority import invitations
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.issued import IssuedIdentity
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.client.hub import Hub
from fleetfed.shared import config
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.errors import ConfigError

_INVITATION_LIFETIME_MS: Final = DAY_MS // 24


@dataclass(kw_only=True)
class LocalSetup:
    """One run of `fleetfed init --here`.

    Attributes:
        data, settings: The values of ``--data`` and ``--settings``. If either is set, this machine is also a device.
        services: The service entries from the JSON output of `fleetfed join`; empty unless ``as_json`` is set.
    """

    fleet: NewFleet
    data: Path | None
    settings: Path | None
    as_json: bool
    services: list[Any] = field(default_factory=list)
    _printed: set[str] = field(default_factory=set)

    @property
    def has_device(self) -> bool:
        """Whether this machine also trains."""
        return bool(self.data or self.settings)

    def run(self) -> dict[str, bytes]:
        """Create the keys, and join. Return the coordinator's files, as `read_inputs` does.

        Raises:
            ConfigError: The options cannot be used on this machine, or conflict with an earlier attempt.
            click.exceptions.Exit: `fleetfed join` failed, and has printed the reason.
        """
        self._check_settings()
        if not systemd.is_running():
            raise ConfigError("--here needs systemd. To run a fleet in the foreground, use `fleetfed quickstart`")
        if os.geteuid():
            raise ConfigError("--here installs services, which needs root. Use sudo")
        systemd.require_root()
        joined = _join_records()
        authority = next((record.anchor.authority for record in joined.values()), "")
        if not joined:
            # This runs as root, because the operator's account cannot listen on a low broker port.
            check_ports(self.fleet)
        with as_operator():
            inputs = read_inputs(
                self.fleet.model,
                self.fleet.validation,
                batch_size=self.fleet.batch_size,
                device_data=self.data,
                encoding=self.fleet.encoding,
                processing=self.fleet.processing,
            )
            keyring = resume.open_keys(self.fleet, inputs, joined_authority=authority)
        self._join_servers(keyring, inputs, joined)
        if self.has_device:
            self._join_device(keyring, has_joined="device" in joined)
        return inputs

    def _check_settings(self) -> None:
        """Validate the device's settings early. Otherwise a mistake would show only after the servers have started."""
        if self.settings is None:
            return
        declared = config.read(self.settings).get("device")
        # A value that is not a table needs no check here: the servers' join rejects it before starting anything.
        if isinstance(declared, dict):
            changes = parse_changes((), data=self.data).get("device", {})
            check_settings(systemd.local_service("device"), declared=declared, changes=changes)

    def _join_servers(self, keyring: Keyring, inputs: dict[str, bytes], joined: dict[str, JoinRecord]) -> None:
        invitation = ""
        with as_operator():
            servers = self._servers(keyring)
            if invitations.has_private_keys(keyring, servers):
                invitation = invitations.make_invitation(keyring, servers, now=unix_ms(), inputs=inputs).to_text()
        names = [server.role.value for server in servers]
        if not invitation and not joined.keys() >= set(names):
            raise ConfigError(
                f"the servers of the fleet in {keyring.directory} were already set up, but not all are on this "
                "machine. For a new fleet, choose a different --dir"
            )
        click.echo("Starting the hub and the coordinator.", err=True)
        self._join(invitation, "--one-host", *(f"--only={name}" for name in names))
        # Delete the keys only after the join has succeeded, because a retry would need them.
        with as_operator():
            invitations.delete_private_keys(keyring, servers)

    def _servers(self, keyring: Keyring) -> list[IssuedIdentity]:
        """Return the servers that `init` has issued, in the order in which they start."""
        members = {member.id: member for member in keyring.members}
        names = ("enroller", "broker", "coordinator", f"g-{self.fleet.site}")
        return [members[name] for name in names if name in members]

    def _join_device(self, keyring: Keyring, *, has_joined: bool) -> None:
        click.echo("Starting the device.", err=True)
        options = ["--only=device"]
        if self.data:
            options.append(f"--data={self.data}")
            if self.fleet.encoding:
                options.append(f"--set=device.data.encoding={self.fleet.encoding}")
        if self.fleet.processing:
            options.append(f"--processing={self.fleet.processing}")
        self._join("" if has_joined else self._invite_device(keyring), *options)

    def _invite_device(self, keyring: Keyring) -> str:
        now = unix_ms()
        with as_operator():
            hub = Hub(self.fleet.operator_file())
            secret, grant = admissions.invite(keyring, site=self.fleet.site, now=now)
            invitation = hub.invite(
                keyring, secret, grant, uses=1, lifetime=_INVITATION_LIFETIME_MS, spent=None, now=now
            )
        return invitation.to_text()

    def _join(self, invitation: str, *options: str) -> None:
        # Use a new process: `join` forks into the services' accounts, which must not inherit the authority's key.
        command = [sys.executable, "-P", "-m", "fleetfed.cli", "join", *options]
        if invitation:
            command.append("-")
        if self.settings:
            command.append(f"--settings={self.settings}")
        if self.as_json:
            command.append("--json")
        environment = os.environ | {INVITATION_VARIABLE: ""}
        process = subprocess.run(
            command, input=invitation, env=environment, capture_output=True, text=True, check=False
        )
        if self.as_json and not process.returncode:
            self.services += json.loads(process.stdout)["services"]
        else:
            click.echo(process.stdout, nl=False)
        # The servers' join and the device's join print the same warnings, so skip repeated lines.
        for line in process.stderr.splitlines():
            if line not in self._printed:
                click.echo(line, err=True)
        self._printed.update(process.stderr.splitlines())
        if process.returncode:
            click.echo("The setup did not finish. Fix the cause, and repeat this command.", err=True)
            raise click.exceptions.Exit(max(process.returncode, exits.FAILED))


def _join_records() -> dict[str, JoinRecord]:
    records = {name: systemd.local_service(name).record() for name in SERVERS_AND_DEVICE}
    return {name: record for name, record in records.items() if record is not None}
