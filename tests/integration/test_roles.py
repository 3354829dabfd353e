"""Covers a viewer and a site operator, with issued identities, a real broker and a real coordinator."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.server import Dashboard
from fleetfed.sdk.local import layout
from fleetfed.shared.audit.log import LOG_FILE_NAME
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.commands import StartRounds
from fleetfed.shared.control.errors import RejectedError

pytestmark = pytest.mark.slow


async def test_limited_roles_read_everything_and_their_rejections_are_audited(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with prepared(tmp_path / "fleet", devices=1) as fleet:
        keyring = fleet.lay_out()
        people = NewMember(id="bob", role=MemberRole.VIEWER), NewMember(id="eve", role=MemberRole.OPERATOR, site="x")
        update_trust(keyring, keyring.issue(people, now=unix_ms()), now=unix_ms())
        shutil.rmtree(fleet.directory.role(layout.BROKER_ID))
        layout.write_broker(fleet.directory, keyring, port=fleet.port)
        await fleet.start_broker()
        await fleet.start_again(layout.COORDINATOR_ID)
        for person in people:
            async with ControlClient(fleet.fleet.operator(person.id, fleet.port), timeout=PATIENCE) as client:
                dashboard = Dashboard(client)
                assert dashboard.read_only
                assert (await dashboard.feed.look()).versions
                # Together, these entries need more than one response.
                for _ in range(13):
                    with pytest.raises(RejectedError, match=r"round\.start is not allowed"):
                        await client.ask(StartRounds(settings={"padding": "x" * 1900}))

        viewer = fleet.directory.path / "viewer.toml"
        viewer.write_text(fleet.directory.operator.read_text().replace("identities/operator", "identities/bob"))
        command = ["audit", "--config", str(viewer), "--json"]
        assert await asyncio.to_thread(run, command) == 0
        entries = json.loads(capsys.readouterr().out)["entries"]
        assert [each["who"] for each in entries if each["rejected"] == "not_allowed"] == ["bob"] * 13 + ["eve"] * 13

        log = fleet.directory.role(layout.COORDINATOR_ID) / "state" / LOG_FILE_NAME
        log.write_text(log.read_text().replace('"eve"', '"ada"', 1))
        assert await asyncio.to_thread(run, command) == 1
        assert json.loads(capsys.readouterr().out)["logs"][0]["problem"] == "entry 15 was changed"
