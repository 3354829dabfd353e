"""Covers the candidates that are not decided at once: those that wait for a trial, or for an operator."""

from dataclasses import replace
from unittest import mock

import pytest
from fleetfed_testing.small_models import write_model

from fleetfed.cloud_coordinator.coordinator.release import advice
from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.control.states import State
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import Command, MemberState
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.releasing import named, started
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds
from tests.cloud_coordinator.coordinator.training.test_votes import Fleet

BETTER = Comparison(examples=10, candidate=0.9, release=0.8)


@pytest.fixture
async def site(tmp_path):
    world, north = await started(tmp_path)
    yield world, north
    await world.close()


async def end_trial_after_a_run(world, north, **settings):
    """Version 2 is a canary while a run makes versions 3 and 4. Its trial then passes."""
    north.answers = {"comparison": BETTER}
    await world.ask(Command.RELEASE_HOLD)
    await rounds(world, north, 1)
    await world.ask(Command.RELEASE_PROMOTE, version=2, site="north")
    await world.ask(Command.RELEASE_HOLD, held=0)
    await rounds(world, north, 2, **settings)
    assert (world.state(), named(world)) == (State.FINISHED, [2, 1])
    await world.hear(north.name, Verb.DEVICES, north.listed(now=world.clock.now, release=2))
    await world.pass_time(world.coordinator.trial_period.next_deadline() - world.clock.now + 250)


async def test_candidate_that_waited_for_a_trial_is_compared_with_the_new_release(site):
    world, north = site
    await end_trial_after_a_run(world, north)
    plan = world.plan()[0]
    assert (plan.trains, plan.model_version, plan.compare.version, named(world)) == (False, 4, 2, [2])
    await world.run_round(north)
    await world.pass_time(60_000)
    assert (world.state(), world.coordinator.machine.last_round, named(world)) == (State.FINISHED, 4, [4])


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
async def test_run_ends_and_shows_the_wait_if_that_comparison_fails(site, restarts):
    world, north = site
    await end_trial_after_a_run(world, north)
    await world.hear(north.name, Verb.STATE, north.presence(MemberState.LOST))
    if restarts:
        await world.restart()
    await world.pass_time(86_400_000)
    assert (world.state(), named(world)) == (State.FINISHED, [2])
    assert advice.NOT_EVALUATED_REASON in (await world.ask(Command.RELEASE_LIST)).result["waits"]["promotion"]


@pytest.mark.long
async def test_private_runs_candidate_is_decided_without_a_round(site):
    world, north = site
    await end_trial_after_a_run(world, north, privacy={"noise_multiplier": 20.0, "participations": 10})
    assert (world.state(), world.coordinator.machine.last_round, named(world)) == (State.FINISHED, 3, [3])


async def deployed(directory, **card):
    """Return a fleet whose first model is a file that arrived trained."""
    fleet = Fleet(directory, 1, no_model=True, stop_at_divergence=False)
    path = write_model(directory / "trained")
    stored = ModelCard.decode(path.with_suffix(".card").read_bytes())
    path.with_suffix(".card").write_bytes(replace(stored, arrived_trained=True, **card).encode())
    assert not (await fleet.world.publish(path)).error
    return fleet


@pytest.mark.long
@pytest.mark.parametrize("answer", ["none", "promotion", "allow_low_score"])
async def test_candidates_of_an_original_near_chance_wait_for_the_operators_answer(tmp_path, answer):
    fleet = await deployed(tmp_path)
    await fleet.world.ask(Command.ROUND_START, rounds=0, allow_low_score=answer == "allow_low_score")
    await fleet.rounds(1, holdout_score=0.2)
    await fleet.rounds(1, comparison=BETTER)
    if answer == "promotion":
        await fleet.world.ask(Command.RELEASE_PROMOTE, version=2)
    await fleet.rounds(2, comparison=BETTER)
    assert named(fleet.world) == [1 if answer == "none" else 4]
    assert (advice.NEAR_CHANCE_REASON in await fleet.warnings()) == (answer == "none")
    await fleet.world.close()


@pytest.mark.long
async def test_candidates_with_an_added_class_wait_without_a_validation_set(tmp_path):
    fleet = await deployed(tmp_path, added_classes=1)
    await fleet.rounds(3, comparison=BETTER)
    assert named(fleet.world) == [1]
    assert advice.ADDED_CLASS_REASON in await fleet.warnings()
    await fleet.world.close()


@pytest.mark.long
async def test_model_that_arrived_trained_is_the_first_release_although_it_guesses(tmp_path):
    fleet = Fleet(tmp_path, 1, no_model=True)
    judged_by(fleet.world, ScriptedEvaluator(0.0))
    path = write_model(tmp_path / "trained")
    card = replace(ModelCard.decode(path.with_suffix(".card").read_bytes()), arrived_trained=True)
    path.with_suffix(".card").write_bytes(card.encode())
    await fleet.world.publish(path)
    assert named(fleet.world) == [1]
    await fleet.world.close()


@pytest.mark.parametrize(("score", "released"), [(0.9, 3), (0.5, 2)])
async def test_last_version_of_a_run_is_compared_before_the_run_finishes(site, score, released):
    world, north = site
    await world.ask(Command.ROUND_START, rounds=2)
    await world.run_round(north)
    north.correct = 8
    await world.run_round(north, then_compare=False)
    assert world.state() is not State.FINISHED
    north.answers = {"comparison": Comparison(examples=10, candidate=score, release=0.8)}
    await world.pass_time(250)
    await world.run_round(north)
    assert (world.state(), named(world)) == (State.FINISHED, [released])


@pytest.mark.long
@pytest.mark.parametrize("failure", ["abort", "silence"])
async def test_run_ends_if_the_comparison_of_its_last_version_fails(site, failure):
    world, north = site
    await world.ask(Command.ROUND_START, rounds=2)
    await world.run_round(north)
    await world.run_round(north, then_compare=False)
    if failure == "abort":
        await world.ask(Command.ROUND_ABORT)
    await world.pass_time(86_400_000)
    assert (world.state(), named(world)) == (State.FINISHED, [2])
    assert world.coordinator.machine.last_round <= 3
    assert "promotion" in (await world.ask(Command.RELEASE_LIST)).result["waits"]


@pytest.mark.long
async def test_private_run_asks_for_no_comparison_of_its_last_version(site):
    world, north = site
    await rounds(world, north, 2, privacy={"noise_multiplier": 20.0, "participations": 10})
    assert (world.state(), world.coordinator.machine.last_round) == (State.FINISHED, 2)


async def waits(world):
    return set((await world.ask(Command.RELEASE_LIST)).result.get("waits", ()))


@pytest.mark.long
async def test_last_version_of_a_paused_run_is_shown_as_waiting(site):
    world, north = site
    await world.ask(Command.ROUND_START, rounds=1)
    await world.ask(Command.ROUND_PAUSE)
    await world.run_round(north)
    await world.pass_time(1_000)
    assert (world.state(), await waits(world)) == (State.PAUSED, {"promotion"})


@pytest.mark.long
@pytest.mark.parametrize("command", [Command.RELEASE_HOLD, Command.RELEASE_PROMOTE])
async def test_comparison_that_an_operator_has_overtaken_is_repeated(site, command):
    world, north = site
    await world.ask(Command.ROUND_START, rounds=3)
    for _ in range(3):
        await world.run_round(north, then_compare=False)
    await world.pass_time(250)
    await world.ask(command, **({} if command is Command.RELEASE_HOLD else {"version": 3}))
    await world.run_round(north)
    await world.ask(Command.RELEASE_HOLD, held=0)
    await world.pass_time(1_000)
    if world.state() is State.COLLECTING:
        await world.run_round(north)
    assert (named(world), await waits(world)) == ([4], set())


@pytest.mark.long
async def test_model_rollback_cancels_the_pending_comparison(site):
    world, north = site
    await world.ask(Command.ROUND_START, rounds=1)
    with mock.patch.object(world.coordinator.machine, "_fleet_is_ready", return_value=False):
        await world.run_round(north, then_compare=False)
        assert not (await world.ask(Command.MODEL_ROLLBACK, version=1)).error
    await world.pass_time(60_000)
    assert (world.state(), world.coordinator.machine.last_round) == (State.PAUSED, 1)


@pytest.mark.long
async def test_coordinator_that_runs_briefly_ends_the_run_without_its_devices(site):
    world, north = site
    await world.ask(Command.ROUND_START, rounds=1)
    with mock.patch.object(world.coordinator.machine, "_fleet_is_ready", return_value=False):
        await world.run_round(north, then_compare=False)
    world.clock.now += 86_400_000
    await world.restart()
    await world.pass_time(60_000)
    assert (world.state(), await waits(world)) == (State.FINISHED, {"promotion"})


@pytest.mark.long
async def test_rollback_does_not_return_to_a_release_that_a_promotion_has_skipped(site):
    world, north = site
    await rounds(world, north, 2)
    await world.ask(Command.RELEASE_PROMOTE, version=1)
    await world.ask(Command.MODEL_ROLLBACK, version=1)
    await rounds(world, north, 1)
    assert named(world) == [5]
    await world.ask(Command.RELEASE_ROLLBACK)
    assert named(world) == [1]


@pytest.mark.long
async def test_run_that_ended_during_a_hold_is_decided_when_the_hold_ends(site):
    world, north = site
    await world.ask(Command.RELEASE_HOLD)
    await rounds(world, north, 2)
    await world.pass_time(60_000)
    assert (world.state(), world.coordinator.machine.last_round, named(world)) == (State.FINISHED, 2, [1])
    await world.ask(Command.RELEASE_HOLD, held=0)
    await world.pass_time(1_000)
    await world.run_round(north)
    assert (world.state(), named(world)) == (State.FINISHED, [3])


@pytest.mark.long
async def test_waiting_candidate_that_becomes_the_canary_waits_for_nothing(site):
    world, north = site
    await world.ask(Command.RELEASE_HOLD)
    await rounds(world, north, 1)
    await world.ask(Command.RELEASE_PROMOTE, version=2, site="north")
    assert await waits(world) == {"hold"}
