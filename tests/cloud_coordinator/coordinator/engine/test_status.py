"""The status that the coordinator publishes, and when it does so."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing import pumps
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.config import ModelConfig
from fleetfed.sdk.models import as_run
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command, Status
from fleetfed.shared.wire.topics import Broadcast, Verb


def published(world: World) -> list[Status]:
    return [world.opened(Status, each)[0] for each in world.sent.on(world.topics.broadcast(Broadcast.STATUS))]


async def test_a_burst_of_changes_is_published_once(world: World) -> None:
    await world.pass_time(1_000)
    before = len(published(world))
    for _ in range(4):
        world.coordinator.status.publish_soon()
        await world.pass_time(100)
    assert len(published(world)) == before
    await world.pass_time(100)
    assert len(published(world)) == before + 1


@pytest.mark.long
async def test_published_status_reports_the_progress_of_a_run(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=2)
    await world.run_round(north)
    await world.ask(Command.ROUND_PAUSE)
    await world.pass_time(1_000)
    status = published(world)[-1]
    assert (status.state, status.round, status.version, status.made, status.rounds) == ("collecting", 2, 2, 1, 2)
    assert (status.deadline, status.pausing) == (world.plan()[0].expires, True)
    assert [row["round"] for row in status.history] == [1]


async def test_a_catch_up_is_reported_before_missing_members(world: World) -> None:
    await world.ask(Command.ROUND_START)
    assert world.coordinator.status.current().waiting_for == "a gateway: none is ready"
    world.coordinator.lag.behind = "version 7"
    assert world.coordinator.status.current().waiting_for == "version 7"


@pytest.mark.parametrize("autostart", [False, True])
@pytest.mark.long
async def test_detector_is_released_without_a_round_and_nothing_is_awaited(tmp_path: Path, autostart: bool) -> None:
    world = World(tmp_path, no_model=True, start=False, autostart=autostart)
    world.config = replace(world.config, model=ModelConfig(file=pumps.model().save(tmp_path)))
    world.open()
    for command in (Command.ROUND_START, Command.ROUND_EVALUATE, Command.ROUND_PAUSE, Command.ROUND_RESUME):
        refusal = await world.ask(command)
        assert (refusal.error, "add a classifier" in refusal.detail) == ("nothing_to_train", True)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["state"], status["nothing_to_train"], status["waiting_for"]) == ("idle", True, "")
    assert not any(status[key] for key in ("warnings", "devices_needed", "below_cohort"))
    assert world.coordinator.registry.released_version == 1
    await world.close()


@pytest.mark.long
async def test_detector_ends_a_schedule_and_is_not_paused_by_a_restore(tmp_path: Path) -> None:
    world = World(tmp_path, autostart=False)
    await world.ask(Command.ROUND_START, rounds=3, repeat=60.0)
    assert (await world.publish(pumps.model().save(tmp_path))).error == ""
    assert world.state() is State.IDLE
    await world.coordinator.adoption.pause()
    await world.restart()
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["state"], status["waiting_for"]) == ("idle", "")
    await world.close()


@pytest.mark.parametrize(
    ("kind", "problem", "asks"),
    [("classifier", "data_missing", True), ("classifier", "no_runtime", False), ("forecaster", "data_missing", False)],
)
@pytest.mark.long
async def test_waiting_rounds_ask_for_labels_only_if_devices_lack_a_classifiers_examples(
    world: World, north: ScriptedGateway, tmp_path: Path, kind: str, problem: str, asks: bool
) -> None:
    await world.publish(as_run(pumps.describe(tmp_path, kind)).save(tmp_path / "pumps.tflite"))
    await world.hear("north", Verb.DEVICE_COUNT, north.device_count(now=world.clock.now, ready=0))
    await world.hear("north", Verb.DEVICES, north.listed(now=world.clock.now, problem=problem))
    await world.ask(Command.ROUND_START)
    waiting_for = (await world.ask(Command.ROUND_STATUS)).result["waiting_for"]
    assert problem in waiting_for
    assert ("label a stretch on more devices" in waiting_for) == asks
