"""The commands that start, pause, abort and list rounds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, facts, plain_rounds, round_config
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Command, Mode, Outcome
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.retained import state
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("settings", "validated", "warning"),
    [
        ({"target": 0.9}, False, "minimum_sums"),
        ({"early_stopping": 3}, False, "minimum_sums"),
        ({"target": 0.9, "aggregation": {"weight_cap": 1}, "privacy": {"noise_multiplier": 20.0}}, False, "--monitor"),
        ({"target": 0.9}, True, ""),
        ({"target": 0.9, "aggregation": {"minimum_sums": 1}}, False, ""),
        ({}, False, ""),
    ],
)
async def test_round_start_warns_if_no_score_can_end_the_run(
    tmp_path: Path, settings: dict[str, Any], validated: bool, warning: str
) -> None:
    if "privacy" in settings:
        pytest.importorskip("dp_accounting")
    world = World(tmp_path, autostart=False, rounds=round_config(mode=Mode.SECURE))
    await world.join(ScriptedGateway(world.fleet, "north", list("abcde")))
    if validated:
        judged_by(world, ScriptedEvaluator())
    warnings = (await world.ask(Command.ROUND_START, **settings)).result["warnings"]
    about_scores = [text for text in warnings if "too small to learn" not in text]
    assert [warning in text for text in about_scores] == [True] * bool(warning)
    await world.close()


@pytest.mark.long
async def test_coordinator_is_idle_until_round_start(world: World, north: ScriptedGateway) -> None:
    assert state(world) is State.IDLE
    answer = await world.ask(Command.ROUND_START, rounds=1)
    assert answer.error == ""
    assert answer.result["rounds"] == 1
    assert state(world) is State.COLLECTING
    await world.run_round(north)
    assert state(world) is State.FINISHED


async def test_start_arguments_override_config_and_survive_restart(world: World, north: ScriptedGateway) -> None:
    arguments: dict[str, Any] = {
        "selection": {"fraction": 0.5},
        "training": {"epochs": 4},
        "deadline": 5.0,
        "expires": 6.0,
    }
    assert (await world.ask(Command.ROUND_START, **arguments)).error == ""
    plan, _, _ = world.plan()
    assert (plan.eligibility.fraction, plan.train.training.epochs) == (0.5, 4)
    assert (plan.deadline - plan.opened, plan.expires - plan.opened) == (5_000, 6_000)
    await world.restart()
    assert world.coordinator.machine.run.config.training.epochs == 4
    assert north.name == "north"


@pytest.mark.long
async def test_pause_lets_the_open_round_end(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START)
    assert not world.coordinator.status.current().pausing
    assert (await world.ask(Command.ROUND_PAUSE)).error == ""
    assert state(world) is State.COLLECTING
    assert world.coordinator.status.current().pausing
    await world.run_round(north)
    assert state(world) is State.PAUSED
    assert not world.coordinator.status.current().pausing
    await world.restart()
    assert state(world) is State.PAUSED
    await world.join(north)
    assert (await world.ask(Command.ROUND_RESUME)).error == ""
    assert state(world) is State.COLLECTING


async def test_abort_ends_the_round_without_a_version(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START)
    answer = await world.ask(Command.ROUND_ABORT, reason="wrong rate")
    assert answer.error == ""
    assert state(world) is State.PAUSED
    assert (world.end().outcome, world.end().reason) == (Outcome.ABORTED, "wrong rate")
    assert world.manifest().version == 1
    assert north.name == "north"


async def test_commands_in_the_wrong_state_return_specific_errors(world: World, north: ScriptedGateway) -> None:
    assert (await world.ask(Command.ROUND_PAUSE)).error == "not_running"
    assert (await world.ask(Command.ROUND_RESUME)).error == "not_paused"
    assert (await world.ask(Command.ROUND_ABORT)).error == "no_round"
    await world.ask(Command.ROUND_START)
    rejected = await world.ask(Command.ROUND_START)
    assert rejected.error == "round_open"
    assert "fleetfed round pause" in rejected.detail
    assert (await world.ask(Command.MODEL_ROLLBACK, version=1)).error == "round_open"
    assert north.name == "north"


@pytest.mark.long
async def test_round_list_pages_finished_rounds_latest_first(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=4)
    for _ in range(3):
        await world.run_round(north)

    async def numbers(**arguments: int) -> list[int]:
        return [row["round"] for row in (await world.ask(Command.ROUND_LIST, **arguments)).result["rounds"]]

    assert state(world) is State.COLLECTING
    assert await numbers() == [3, 2, 1], "an open round is not over"
    assert await numbers(limit=1, below=3) == [2]
    assert await numbers(below=1) == []
    assert (await world.ask(Command.ROUND_LIST, limit=1)).result["rounds"][0]["version"] == 4


@pytest.mark.long
async def test_start_that_violates_the_policy_is_rejected(world: World, north: ScriptedGateway) -> None:
    world.coordinator.context.verifier.policy = replace(
        UNRESTRICTED_POLICY, version=7, modes=(Mode.SECURE,), minimum_cohort=20
    )
    for weak, words in (
        ({"mode": "plain"}, "mode plain is not allowed"),
        ({"minimum_cohort": 5}, "minimum_cohort is 5"),
    ):
        before = facts(world)
        answer = await world.ask(Command.ROUND_START, aggregation=weak)
        assert answer.error == "below_policy"
        assert words in answer.detail
        assert "every device would decline" in answer.detail
        assert facts(world) == before
        assert (await world.ask(Command.ROUND_CHECK, aggregation=weak)).error == "below_policy"
    answer = await world.ask(Command.ROUND_START)
    assert answer.error == ""
    assert "a version needs minimum_cohort = 20" in answer.result["waiting_for"]
    await world.join(ScriptedGateway(world.fleet, "south", [f"s-{number}" for number in range(20)]))
    assert world.plan()[0].policy == 7
    assert north.name == "north"


@pytest.mark.long
@pytest.mark.parametrize("is_paused", [False, True])
async def test_plain_run_continues_with_masks_once_the_policy_requires_them(
    world: World, north: ScriptedGateway, is_paused: bool
) -> None:
    await world.ask(Command.ROUND_START, rounds=2)
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, modes=(Mode.SECURE,), minimum_cohort=3)
    if is_paused:
        await world.ask(Command.ROUND_PAUSE)
    await world.run_round(north)
    if is_paused:
        assert (await world.ask(Command.ROUND_RESUME)).error == ""
    secure = world.plan()[0].secure
    assert secure is not None
    assert secure.minimum_cohort == 3
    await world.restart()
    await world.join(north)
    await world.run_round(north)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert [(row["mode"], row["version"]) for row in status["history"]] == [("plain", 2), ("secure", 3), ("secure", 0)]
    assert (status["settings"]["aggregation"]["mode"], status["settings"]["aggregation"]["weight_cap"]) == (
        "secure",
        50,
    )


@pytest.mark.long
async def test_policy_of_plain_rounds_never_removes_the_masks_of_a_run(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, aggregation={"mode": "secure", "minimum_cohort": 3})
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, modes=(Mode.PLAIN,))
    await world.run_round(north)
    assert state(world) is State.PAUSED


@pytest.mark.long
async def test_stricter_policy_pauses_running_rounds_with_a_reason(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START)
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, version=8, weight_cap=1)
    await world.run_round(north)
    assert state(world) is State.PAUSED
    assert world.store.rounds(limit=1)[0].number == 1
    await world.restart()
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert status["state"] == "paused"
    assert "weight_cap is 50" in status["waiting_for"]
    assert status["round"] == 1
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, version=9)
    await world.join(north)
    assert (await world.ask(Command.ROUND_RESUME)).error == ""
    assert state(world) is State.COLLECTING
    assert (await world.ask(Command.ROUND_STATUS)).result["waiting_for"] == ""


async def test_minimum_cohort_above_cohort_cap_is_rejected(world: World, north: ScriptedGateway) -> None:
    answer = await world.ask(
        Command.ROUND_START, aggregation={"mode": "secure", "minimum_cohort": 6}, selection={"cohort_cap": 5}
    )
    assert answer.error == "invalid"
    assert "Raise selection.cohort_cap" in answer.detail
    assert state(world) is State.IDLE
    assert north.name == "north"


async def test_rounds_declined_by_all_devices_report_reason_then_pause(
    world: World, north: ScriptedGateway, caplog: pytest.LogCaptureFixture
) -> None:
    await world.ask(Command.ROUND_START, rounds=1, selection={"labels": {"class": "pi5"}})
    for tried in range(1, 11):
        plan, plan_hash, _ = world.plan()
        assert plan.round == tried
        await world.deliver("north", Verb.PROPOSE, north.propose(plan, plan_hash, [], declined={"labels": 3}))
        answer = (await world.ask(Command.ROUND_STATUS)).result
        if tried < 10:
            assert answer["next_round"] > world.clock.now
            await world.pass_time(60_000)
    assert answer["history"][-1]["declined"] == {"labels": 3}
    assert "fleetfed fleet devices --label class=pi5" in answer["history"][-1]["remedy"]
    assert "round 10: aborted: only 0 of 1 required contributors; 3 declined: labels (3)" in caplog.text
    assert state(world) is State.PAUSED
    assert answer["waiting_for"].startswith("an operator: 10 rounds in a row were aborted: only 0 of 1")


async def test_override_that_switches_the_mode_keeps_the_settings_that_both_modes_have(tmp_path: Path) -> None:
    configured = round_config(minimum_cohort=3, weight_cap=7, fraction=0.5, labels={"ward": "1"})
    world = World(tmp_path, autostart=False, rounds=configured)
    await world.join()
    answer = await world.ask(Command.ROUND_CHECK, aggregation={"mode": "plain"}, selection={"labels": {"arm": "b"}})
    expected = plain_rounds(weight_cap=7, fraction=0.5, labels={"arm": "b"})
    assert answer.result == to_table(expected)
    answer = await world.ask(Command.ROUND_CHECK, aggregation={"mode": "plain", "minimum_cohort": 3})
    assert "use aggregation.minimum_cohort with mode = 'secure'" in answer.detail
    await world.close()


@pytest.mark.usefixtures("north")
async def test_long_deadline_needs_no_other_setting(world: World) -> None:
    await world.ask(Command.ROUND_START, deadline=3 * 86_400)
    plan = world.plan()[0]
    assert (plan.deadline - plan.opened, plan.expires - plan.deadline) == (3 * 86_400_000, 300_000)


@pytest.mark.long
async def test_low_score_is_allowed_until_the_next_start(world: World) -> None:
    assert not (await world.ask(Command.ROUND_START, allow_low_score=True)).error
    await world.restart()
    assert world.coordinator.machine.run.config.allow_low_score
    assert not (await world.ask(Command.ROUND_START)).error
    assert not world.coordinator.machine.run.config.allow_low_score


@pytest.mark.long
async def test_manifests_of_a_run_tell_devices_that_it_allows_a_low_score(world: World, north: ScriptedGateway) -> None:
    world.sent.packets.clear()
    await world.ask(Command.ROUND_START, rounds=1, allow_low_score=True)
    topics = [topic.rsplit("/", 1)[1] for topic, _, _ in world.sent.packets]
    assert topics.index("model") < topics.index("plan")
    assert (world.manifest().version, world.manifest().allow_low_score) == (1, True)
    await world.run_round(north)
    await world.ask(Command.RELEASE_PROMOTE, version=2)
    await world.restart()
    assert (world.manifest().version, world.manifest().allow_low_score) == (2, True)
    await world.ask(Command.ROUND_START)
    assert not world.manifest().allow_low_score
