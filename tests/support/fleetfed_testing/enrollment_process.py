"""The enrollment service of a local fleet, as a process."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.device.enrollment.invited import InvitedDevice
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import BROKER_ID
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.invitation import parse_invitation
from fleetfed_testing.brokers import free_port
from fleetfed_testing.command_line import run_module
from fleetfed_testing.enrollment import create_service
from fleetfed_testing.local_fleet import LocalFleet
from fleetfed_testing.waiting import PATIENCE


class Enrollment:
    """The enrollment service of a local fleet, as a process."""

    def __init__(self, fleet: LocalFleet) -> None:
        self.fleet = fleet
        self.directory = fleet.directory.path / "enroll"
        self.keys = fleet.directory.keys
        self.port = free_port()

    def set_up(self) -> None:
        """Set the service up as an operator does."""
        keyring = self.fleet.lay_out()
        issued = keyring.issue(
            [
                NewMember(id="enroller", role=MemberRole.ENROLLER, hosts=("localhost",)),
            ],
            now=unix_ms(),
        )
        assert update_trust(keyring, issued, now=unix_ms()) == []
        identities = self.keys / "identities"
        create_service(keyring, "enroller", self.directory)
        table = {
            "identity": "identity",
            "state": "state",
            "authority": "authority",
            "host": "127.0.0.1",
            "port": self.port,
            "broker": {"out": "broker"},
        }
        (self.directory / "enroll.toml").write_text(toml_text.dumps(table))
        operator = self.fleet.directory.operator
        operator.write_text(f'hub = "https://localhost:{self.port}"\n{operator.read_text()}')
        path = self.fleet.directory.role(BROKER_ID) / "broker.toml"
        own, current = identities / BROKER_ID / "tls", self.directory / "broker" / "current"
        broker = {
            "host": layout.LOOPBACK_HOST,
            "port": self.fleet.port,
            "acl_file": str(current / "acl"),
            "tls": {
                "ca": str(current / "ca.pem"),
                "cert": str(own / "cert.pem"),
                "key": str(own / "key.pem"),
                "crl": str(current / "crl.pem"),
            },
        }
        path.write_text(toml_text.dumps(broker))

    async def start(self) -> None:
        command = (sys.executable, "-P", "-m", "fleetfed.cli", "enroller", "run", "--dir", str(self.directory))
        supervisor = self.fleet.fleet.supervisor
        running = await supervisor.start("enroller", command, pipe=True)
        await supervisor.wait_line(running, "listening on ", timeout=PATIENCE)

    async def enroll(self, name: str) -> str:
        """Enroll a device and write the new identity into its settings."""
        # The tests' trainers read a device's number from the name of its identity directory.
        identity = self.fleet.directory.role(name) / name
        printed = await run_module("cli", "invite", "device", "--json", "--config", self.fleet.directory.operator)
        await asyncio.to_thread(InvitedDevice(identity, parse_invitation(json.loads(printed)["invitation"])).enroll)
        settings = self.fleet.directory.config(name)
        issued = str(Path("..") / "keys" / "identities" / name)
        settings.write_text(settings.read_text().replace(f'"{issued}"', f'"{name}"'))
        return Identity.load(identity).certificate.id

    def reload_broker(self) -> None:
        os.kill(self.fleet.fleet.supervisor.pid(BROKER_ID), signal.SIGHUP)
