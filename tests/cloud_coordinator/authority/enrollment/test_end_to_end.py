"""Covers a device's life in a fleet of processes: it enrolls over HTTPS, takes part, is revoked, is excluded."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cli.enroll.commands import run_command
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.device.cli import main as device_command
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import BROKER, COORDINATOR, toml
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.identity import Identity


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


@pytest.mark.slow
@pytest.mark.smoke
async def test_enrolled_device_joins_rounds_until_it_is_revoked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rounds = {"quorum_fraction": 0.5, "quorum_minimum": 1, "start_when": 3}
    async with prepared(tmp_path, devices=3, cohort=2, rounds=rounds) as fleet:
        service = Enrollment(fleet)
        await asyncio.to_thread(service.set_up)
        await service.start()
        capsys.readouterr()
        issued, enrolled, _ = fleet.tree.devices
        await asyncio.to_thread(service.command, "token", "create", "--owner", "ward-3", "--site", enrolled.site)
        device = await asyncio.to_thread(service.enroll, enrolled.id, capsys.readouterr().out.strip())
        await fleet.start_broker()
        gateways = [gateway.id for gateway in fleet.tree.gateways]
        await asyncio.gather(*(fleet.start_again(name) for name in (COORDINATOR, *gateways, *fleet.devices)))
        await fleet.connect()

        await fleet.begin(1, quorum_fraction=1.0)
        assert (await fleet.finished(1))["contributors"] == 3

        fleet.hold(issued.id, enrolled.id)
        await fleet.begin(1)
        await fleet.training(enrolled.id)
        await asyncio.to_thread(service.command, "revoke", device, "--config", service.publisher)
        assert "The coordinator has the new list" in capsys.readouterr().out
        # The list has yet to pass the gateway; a device that finished before would send its update.
        await said(fleet.directory.role(enrolled.id) / "state" / "status.json", "own certificate was revoked")
        fleet.release(enrolled.id)
        await said(fleet.directory.logs / f"{enrolled.id}.log", f"the certificate of {device} is revoked")
        fleet.release(issued.id)
        assert (await fleet.finished(2))["contributors"] == 2

        service.reload_broker()
        # The broker's revocation list has its TLS certificate now, so it cannot connect again.
        await said(fleet.directory.logs / f"{BROKER}.log", "reloaded")
        await fleet.kill(enrolled.id)
        await fleet.start_again(enrolled.id)
        await said(fleet.directory.logs / f"{BROKER}.log", "certificate revoked")
        await said(fleet.directory.logs / f"{enrolled.id}.log", "cannot connect to ")


async def said(path: Path, words: str) -> None:
    """Wait until another process has written ``words``."""
    async with asyncio.timeout(PATIENCE):
        while words not in path.read_text():  # noqa: ASYNC110, ASYNC240 - it tells by a file
            await asyncio.sleep(0.02)
