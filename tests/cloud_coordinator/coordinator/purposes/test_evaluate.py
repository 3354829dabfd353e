"""Evaluation rounds, and what the coordinator does with the measurements of devices."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World

from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.releasing import named, started
from tests.cloud_coordinator.coordinator.round.test_guard import rounds

INPUTS = (0.0,) * 12 + (1.0,) * 12


async def status(world: World) -> dict[str, Any]:
    return (await world.ask(Command.ROUND_STATUS)).result


@pytest.mark.parametrize("before", [State.IDLE, State.PAUSED, State.FINISHED])
@pytest.mark.parametrize("end", ["evaluated", "expired", "aborted"])
@pytest.mark.long
async def test_an_evaluation_changes_neither_model_nor_run(tmp_path: Path, before: State, end: str) -> None:
    world, north = await started(tmp_path)
    if before is not State.IDLE:
        await rounds(world, north, 1)
    if before is State.PAUSED:
        await world.ask(Command.ROUND_PAUSE)
    run, manifest, north.correct = world.coordinator.machine.run, world.manifest(), 8
    number = (await world.ask(Command.ROUND_EVALUATE)).result["evaluation_round"]
    assert (await world.ask(Command.ROUND_EVALUATE)).error == "round_open"
    await world.restart()
    await world.join(north)
    assert world.plan()[2].layout.dimension == 0, "no weights travel"
    if end == "evaluated":
        await world.run_round(north)
    else:
        await (world.pass_time(1_000_000) if end == "expired" else world.ask(Command.ROUND_ABORT))
    row = (await status(world))["history"][-1]
    assert (row["round"], row["purpose"]) == (number, "evaluate")
    assert row.get("evaluates") == (manifest.version if end == "evaluated" else None)
    assert (row["outcome"], row.get("holdout_accuracy")) == ((end, 0.8) if end == "evaluated" else ("aborted", None))
    assert (world.state(), world.coordinator.machine.run, world.manifest()) == (before, run, manifest)
    await world.close()


@pytest.mark.long
async def test_an_evaluation_follows_the_open_round_and_keeps_the_interval(tmp_path: Path) -> None:
    world, north = await started(tmp_path)
    await world.ask(Command.ROUND_START, rounds=2, interval=600.0)
    await world.ask(Command.ROUND_EVALUATE, labels={"class": "pi3"})
    await world.run_round(north)
    due = world.clock.now + 600_000
    await world.pass_time(5_000)
    plan = world.plan()[0]
    assert (plan.purpose.kind, plan.eligibility.labels) == ("evaluate", {"class": "pi3"})
    await world.run_round(north)
    assert (await status(world))["next_round"] == due
    await world.pass_time(600_000)
    plan = world.plan()[0]
    assert (plan.round, plan.purpose.kind, plan.eligibility.labels) == (3, "train", {})
    await world.close()


async def test_evaluation_waiting_for_the_fleet_can_be_canceled(tmp_path: Path) -> None:
    world = World(tmp_path, autostart=False)
    assert (await world.ask(Command.ROUND_EVALUATE, fraction=0)).error == "invalid"
    assert (await world.ask(Command.ROUND_EVALUATE)).result["waiting_for"] == "a gateway: none is ready"
    assert (await world.ask(Command.ROUND_ABORT)).result["state"] == "idle"
    await world.close()


async def test_evaluation_that_cannot_open_warns_and_leaves_state_idle(tmp_path: Path) -> None:
    world, _ = await started(tmp_path)
    await world.ask(Command.ROUND_EVALUATE, fraction=1e-9)
    found = await status(world)
    assert (found["state"], found["waiting_for"]) == ("idle", "")
    assert found["warnings"][0].startswith("the requested round did not open: fraction")
    assert found["evaluation_problem"] == found["warnings"][0]
    await world.ask(Command.ROUND_EVALUATE)
    assert not (await status(world)).get("evaluation_problem")
    await world.close()


@pytest.mark.long
async def test_an_evaluation_shows_both_scores_and_releases_nothing(tmp_path: Path) -> None:
    world, north = await started(tmp_path)
    north.correct = 7
    await world.ask(Command.ROUND_START, rounds=5)
    await world.ask(Command.ROUND_PAUSE)
    await world.run_round(north)
    north.correct = 9
    await world.ask(Command.ROUND_EVALUATE)
    await world.run_round(north)
    scores = (await status(world))["history"][-1]["comparison"]
    assert (scores["candidate"], scores["release"], scores["release_version"]) == (0.9, 0.7, 1)
    assert named(world) == [1]
    await world.close()


@pytest.mark.parametrize("retrain", [False, True])
@pytest.mark.long
async def test_a_finished_run_watches_for_drift(tmp_path: Path, retrain: bool) -> None:
    world, north = await started(tmp_path)
    north.answers, north.correct = {"profile": (0.2, 0.2, 0.2, 0.2, 0.2, *INPUTS)}, 9
    await rounds(world, north, 3, drift={"interval": 100.0, "retrain": retrain})
    north.answers, north.correct = {"profile": (0.6, 0.1, 0.1, 0.1, 0.1, *INPUTS)}, 6
    north.scores.clear()
    for _ in range(3):
        assert "drifted" not in str((await status(world))["warnings"])
        await world.restart()
        await world.join(north)
        await world.pass_time(90_000)
        assert world.state() is State.FINISHED
        await world.pass_time(10_000)
        await world.run_round(north)
    (warning,) = (await status(world))["warnings"]
    assert warning.endswith("drifted since release 4: class 0 went from 20% to 60% of the labels")
    if retrain:
        for _ in range(3):
            await world.run_round(north)
        assert named(world) == [7], "although the old data were easier"
        assert not (await status(world))["warnings"]
    assert world.state() is State.FINISHED
    await world.close()


async def test_evaluation_of_other_devices_raises_no_drift_warning(tmp_path: Path) -> None:
    world, north = await started(tmp_path)
    north.answers = {"profile": (0.2, 0.2, 0.2, 0.2, 0.2, *INPUTS)}
    await rounds(world, north, 1, drift={"rounds": 1})
    north.answers = {"profile": (1, 0, 0, 0, 0, *INPUTS)}
    await world.ask(Command.ROUND_EVALUATE, labels={"ward": "3"})
    await world.run_round(north)
    found = await status(world)
    assert (found["history"][-1]["drift"]["labels"], found["warnings"]) == (0.8, [])
    await world.close()
