"""Covers the playbooks `rotate` and `revoke` on a control node alone: they fail unless their job is done."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from fleetfed_testing.command_line import vault
from fleetfed_testing.local_fleet import prepared

from fleetfed.cli.app import run
from fleetfed.sdk.client.trust_exchange import fetch_list
from fleetfed.shared.wire.messages import Command
from tests.ansible.bed import ROOT, environment

pytestmark = pytest.mark.slow


def play(directory: Path, playbook: str, **variables: str) -> str:
    """Run a playbook for the fleet in ``directory``; return its output if it fails."""
    variables |= {"fleetfed_fleet": "demo", "pki_directory": str(directory)}
    command = [str(environment() / "ansible-playbook"), f"fleetfed.fleet.{playbook}", "-e", json.dumps(variables)]
    env = os.environ | {"ANSIBLE_COLLECTIONS_PATH": str(directory), "LC_ALL": "C.UTF-8"}
    done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr if done.returncode else ""


async def test_key_playbooks_fail_until_the_change_is_signed_and_published(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=5) as fleet:
        await fleet.start(without=fleet.devices)
        await fleet.ask(Command.ROUND_STATUS)
        directory, where = fleet.directory.path, ("--dir", str(fleet.directory.keys))
        shutil.copytree(ROOT / "ansible", directory / "ansible_collections" / "fleetfed" / "fleet")
        (directory / "software").mkdir()
        (directory / "software" / "current").symlink_to(sys.prefix)

        assert "no member is called d-99" in await asyncio.to_thread(play, directory, "revoke", revoke="d-99")
        assert run(["keys", "revoke", "d-01", *where]) == 1
        assert await asyncio.to_thread(play, directory, "revoke", revoke="d-01") == ""
        assert await asyncio.to_thread(fetch_list, fleet.directory.operator) is not None

        assert run(["keys", "renew", "targets", "--days", "5", *where]) == 0
        away = vault(fleet.directory.keys)
        assert "The trust metadata was not renewed" in await asyncio.to_thread(play, directory, "rotate")
        assert run(["keys", "sign", *(f"--key={path}" for path in away.glob("*.key")), *where]) == 0
        assert await asyncio.to_thread(play, directory, "rotate") == ""
