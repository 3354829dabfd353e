"""Covers a coordinator with an object store behind its directory: it goes on when the directory is lost."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import prepared

from fleetfed.sdk.local.layout import COORDINATOR_ID


@pytest.mark.slow
async def test_coordinator_with_lost_local_blobs_completes_the_round_from_object_storage(tmp_path: Path) -> None:
    async with prepared(tmp_path / "fleet", devices=3, cohort=2) as fleet:
        fleet.settings.tables["storage"] = {"blobs": f"file://{tmp_path}/bucket"}
        await fleet.start()
        await fleet.begin()
        assert (await fleet.finished())["outcome"] == "committed"
        fleet.hold("d-03")
        await fleet.begin()
        await fleet.answered(2)
        await fleet.kill(COORDINATOR_ID)
        shutil.rmtree(fleet.directory.role(COORDINATOR_ID) / "state" / "blobs")
        fleet.release("d-03")
        await fleet.start_again(COORDINATOR_ID)
        assert (await fleet.finished(2))["contributors"] == 3
        await fleet.held_by_all(3)
