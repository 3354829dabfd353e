"""`fleetfed dashboard` on the command line."""

from __future__ import annotations

import asyncio
import signal
import sys
import urllib.request
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import running

DASHBOARD = (sys.executable, "-P", "-m", "fleetfed.cli", "dashboard")


async def start(*arguments: str | Path) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(*DASHBOARD, *arguments, stdout=asyncio.subprocess.PIPE)


@pytest.mark.slow
@pytest.mark.smoke
async def test_dashboard_serves_until_interrupted_and_save_writes_html(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", devices=1) as fleet:
        config = ("--config", fleet.directory.path / "operator.toml")
        serving = await start(*config)
        assert serving.stdout is not None
        address = (await serving.stdout.readline()).decode().split()[-1]
        with await asyncio.to_thread(urllib.request.urlopen, address) as page:
            assert b"<title>FleetFed</title>" in page.read()

        # A second command runs beside it with the same identity.
        saving = await start(*config, "--save", tmp_path / "fleet.html")
        await saving.communicate()
        assert saving.returncode == 0
        assert '"version": 1' in (tmp_path / "fleet.html").read_text()

        serving.send_signal(signal.SIGINT)
        await serving.communicate()
        assert serving.returncode == 0
