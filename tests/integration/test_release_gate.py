"""Covers the release gate in a fleet of processes with one site, the default policy and no validation set."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.waiting import PATIENCE

from fleetfed.shared.wire.messages import Command


@pytest.mark.slow
async def test_devices_compare_each_candidate_with_the_release_in_one_masked_sum(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=5) as fleet:
        fleet.learn_digits()
        rounds = {"start_when": 5, "deadline": PATIENCE, "expires": 2 * PATIENCE}
        fleet.settings = replace(fleet.settings, rounds=rounds, tables={"autostart": False}, validation=None)
        await fleet.start()
        await fleet.held_by_all(1)
        # Devices report their plain accuracy in every round, so only that comparison can be checked from outside.
        await fleet.begin(10, monitor="accuracy", training={"optimizer": "adam", "learning_rate": 0.005, "epochs": 2})
        await fleet.finished(10)
        latest, previous, *_ = (await fleet.ask(Command.RELEASE_LIST))["releases"]
    comparison = latest["comparison"]
    assert (comparison["metric"], comparison["held_out"]) == ("accuracy", True)
    assert comparison["release_version"] == previous["version"]
    # The examples have not changed, so both scores repeat the held-out scores of their versions.
    assert comparison["candidate"] == pytest.approx(latest["score"], abs=1e-4)
    assert comparison["release"] == pytest.approx(previous["score"], abs=1e-4)
