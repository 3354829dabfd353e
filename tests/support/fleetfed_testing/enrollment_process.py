"""The enrollment service of a local fleet, as a process."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from fleetfed.cli.enroll.commands import run_command
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.device.cli import main as device_command
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import BROKER, toml
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.identity import Identity
from fleetfed_testing.brokers import free_port
from fleetfed_testing.local_fleet import LocalFleet
from fleetfed_testing.waiting import PATIENCE


class Enrollment:
    """The enrollment service of a local fleet, as a process."""

    def __init__(self, fleet: LocalFleet) -> None:
        self.fleet = fleet
        self.directory = fleet.directory.path / "enroll"
        self.keys = fleet.directory.keys
        self.port = free_port()
        self.ca = self.keys / "identities" / "enroller" / "tls" / "ca.pem"
        self.publisher = fleet.directory.path / "publisher.toml"

    def set_up(self) -> None:
        """Set the service up as an operator does."""
        keyring = self.fleet.lay_out()
        issued = keyring.issue(
            [
                NewMember(id="enroller", role=MemberRole.ENROLLER, hosts=("localhost",)),
                NewMember(id="o-enroller", role=MemberRole.KEY_PUBLISHER),
            ],
            now=unix_ms(),
        )
        assert update_trust(keyring, issued, now=unix_ms()) == []
        identities = self.keys / "identities"
        self.command("init", "--identity", identities / "enroller", "--keys", self.keys)
        table = {
            "identity": "identity",
            "state": "state",
            "authority": "authority",
            "host": "127.0.0.1",
            "port": self.port,
            "broker": {"out": "broker"},
        }
        (self.directory / "enroll.toml").write_text(toml(table))
        self.command("files")
        operator = {
            "identity": str(identities / "o-enroller"),
            "broker": {"host": layout.HOST, "port": self.fleet.port},
        }
        self.publisher.write_text(toml(operator))
        path = self.fleet.directory.role(BROKER) / "broker.toml"
        own, current = identities / BROKER / "tls", self.directory / "broker" / "current"
        broker = {
            "host": layout.HOST,
            "port": self.fleet.port,
            "acl_file": str(current / "acl"),
            "tls": {
                "ca": str(current / "ca.pem"),
                "cert": str(own / "cert.pem"),
                "key": str(own / "key.pem"),
                "crl": str(current / "crl.pem"),
            },
        }
        path.write_text(toml(broker))

    def command(self, *arguments: object) -> None:
        assert run_command([*map(str, arguments), "--dir", str(self.directory)]) == 0

    async def start(self) -> None:
        command = (sys.executable, "-P", "-m", "fleetfed.cli.enroll", "run", "--dir", str(self.directory))
        supervisor = self.fleet.fleet.supervisor
        running = await supervisor.start("enroller", command, pipe=True)
        await supervisor.wait_line(running, "listening on ", timeout=PATIENCE)

    def enroll(self, name: str, token: str) -> str:
        """Enroll a device and write the new identity into its settings."""
        # The tests' trainers read a device's number from the name of its identity directory.
        identity = self.fleet.directory.role(name) / name
        url = f"https://localhost:{self.port}"
        command = [
            "enroll",
            "--url",
            url,
            "--ca",
            self.ca,
            "--identity",
            identity,
            "--hardware",
            name,
            "--token",
            token,
        ]
        assert device_command([*map(str, command)]) == 0
        settings = self.fleet.directory.config(name)
        issued = str(Path("..") / "keys" / "identities" / name)
        settings.write_text(settings.read_text().replace(f'"{issued}"', f'"{name}"'))
        return Identity.load(identity).certificate.id

    def reload_broker(self) -> None:
        os.kill(self.fleet.fleet.supervisor.pid(BROKER), signal.SIGHUP)
