"""Run `fleetfed broker check` as a member of a small fleet."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.broker.check.client import Client
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.render import render_acl
from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared import toml_text
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.topics import MemberKind

MEMBERS = {
    "coordinator": (Role.COORDINATOR, "_"),
    "g-1": (Role.GATEWAY, "north"),
    "d-1": (Role.DEVICE, "north"),
    "alice": (Role.OPERATOR, "_"),
    "viewer": (Role.VIEWER, "_"),
    "publisher": (Role.KEY_PUBLISHER, "_"),
}
ACL = render_acl(
    Inventory(
        fleet="demo",
        sites={"_": "coordinator", "north": "g-1"},
        operators=("alice", "viewer", "publisher"),
        viewers=("viewer",),
        key_publishers=("publisher",),
        members={
            "g-1": BrokerMember(MemberKind.GATEWAY, "_"),
            "d-1": BrokerMember(MemberKind.DEVICE, "north"),
            "d-2": BrokerMember(MemberKind.DEVICE, "north"),
        },
    )
)
RETAINED = {
    "coordinator": "ff1/demo/_/b/node",
    "g-1": "ff1/demo/north/b/node",
    "d-2": "ff1/demo/north/d/d-2/up/state",
}
DENIED = {"denied: publish", "denied: receive"}
StartBroker = Callable[..., Any]


@dataclass
class Command:
    """Runs the command with a member's configuration file."""

    directory: Path
    capsys: pytest.CaptureFixture[str]

    def write(self, name: str, broker: Any, **settings: Any) -> Path:
        directory, table = self.directory / name, {"host": "127.0.0.1", "port": broker.port, "tls": False}
        if not directory.exists():
            SignedFleet().identity(name, *MEMBERS[name]).save(directory / "identity")
            (directory / "state").mkdir()
        if getattr(broker, "tls", False):
            files = broker.pki.client(name, MemberRole.OPERATOR if name == "alice" else MemberRole.DEVICE)
            table |= {"tls": True, "ca": files.ca, "cert": files.cert, "key": files.key}
        path = directory / "member.toml"
        path.write_text(
            toml_text.dumps({"identity": "identity", "state": "state", "other": 1, "broker": table | settings})
        )
        return path

    def run(self, path: Path, *options: str) -> tuple[int, str]:
        status = run(["broker", "check", "--config", str(path), "--timeout", "2", *options])
        return status, "".join(self.capsys.readouterr())

    def rows(self, name: str, broker: Any, **settings: Any) -> dict[str, dict[str, str]]:
        status, text = self.run(self.write(name, broker, **settings), "--json")
        (rows,) = json.loads(text)["brokers"].values()
        assert status == any(row["result"] == "failed" for row in rows) == (not json.loads(text)["ok"])
        assert all(row["fix"] for row in rows if row["result"] == "failed")
        return {row["check"]: row for row in rows}


def having(rows: dict[str, dict[str, str]], result: str) -> set[str]:
    return {name for name, row in rows.items() if row["result"] == result}


def retain_presences(broker: Any) -> None:
    async def retain(config: ConnectionConfig, topic: str) -> None:
        client = Client(config, timeout=10)
        async with client.connected():
            assert await client.publish(topic, b"real", retain=True) is None

    for name, topic in RETAINED.items():
        asyncio.run(retain(broker.config(name), topic))
