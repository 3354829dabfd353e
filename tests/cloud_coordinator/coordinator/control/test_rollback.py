"""Covers release rollbacks in a fleet whose members may be too old for the latest model's card."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.coordinator_harness import ScriptedGateway, World
from fleetfed_testing.small_models import write_model

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.messages import Command, MemberState, Presence
from fleetfed.shared.wire.topics import MemberKind, Verb
from tests.cloud_coordinator.coordinator.releasing import started
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds


async def report_too_old(world):
    south = ScriptedGateway(world.fleet, "south", ["x"])
    await world.hear("south", Verb.DEVICE_COUNT, south.device_count(now=world.clock.now, ready=0))
    presence = Presence(state=MemberState.NOT_READY, session=1, since=world.clock.now, too_old="ModelCard.limit")
    await world.hear("south", Verb.STATE, codec.encode(presence))


async def with_another_model(directory, *, every=100):
    """Return a fleet with the releases 1 and 2, whose version 3 has another card."""
    world, north = await started(directory, every=every)
    judged_by(world, ScriptedEvaluator(*[0.9] * 20))
    await rounds(world, north, 1)
    assert world.coordinator.registry.released_version == 2
    await world.publish(write_model(directory / "other", name="other", seed=2))
    return world, north


def state_of(world):
    """Return the released version, and the version whose file the latest one has."""
    latest = world.coordinator.versions.latest
    return world.coordinator.registry.released_version, latest.source or latest.version


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("command", "arguments"), [(Command.RELEASE_ROLLBACK, {}), (Command.RELEASE_PROMOTE, {"version": 1})]
)
async def test_training_returns_with_the_release_if_a_member_is_too_old(tmp_path, command, arguments):
    world, _ = await with_another_model(tmp_path)
    await report_too_old(world)
    reply = await world.ask(command, **arguments)
    assert reply.result["note"].startswith("Training also returns to version 1 and is paused")
    assert state_of(world) == (1, 1)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("has_new_field", "oldest", "trained"), [(True, (0, 4), 1), (True, (), 1), (True, (9, 0), 3), (False, (0, 4), 3)]
)
async def test_an_older_member_need_not_report_a_field_that_it_may_lack(
    tmp_path, monkeypatch, has_new_field, oldest, trained
):
    world, _ = await with_another_model(tmp_path)
    versions, fleet = world.coordinator.versions, world.coordinator.fleet
    card_of = versions.card
    monkeypatch.setattr(
        versions, "card", lambda each: replace(card_of(each), is_local_detector=has_new_field and each.version == 3)
    )
    for name, count in fleet.device_counts.items():
        fleet.device_counts[name] = replace(count, oldest_version=oldest)
    await world.ask(Command.RELEASE_ROLLBACK)
    assert state_of(world) == (1, trained)


async def test_the_only_canary_is_withdrawn_without_a_release_to_return_to(tmp_path):
    world = World(tmp_path, autostart=False, no_model=True)
    await world.ask(Command.RELEASE_HOLD)
    await world.publish(write_model(tmp_path / "first"))
    await world.ask(Command.RELEASE_PROMOTE, version=1, percent=50)
    await world.publish(write_model(tmp_path / "other", name="other", seed=2))
    await report_too_old(world)
    reply = await world.ask(Command.RELEASE_ROLLBACK)
    assert [row["state"] for row in reply.result["releases"]] == ["withdrawn"]


@pytest.mark.long
async def test_a_rollback_does_not_hit_a_release_that_a_closing_round_makes(tmp_path):
    world, north = await with_another_model(tmp_path, every=1)
    await report_too_old(world)
    judged_by(world, ScriptedEvaluator(*[0.99] * 20))
    await world.ask(Command.ROUND_START)
    await world.pass_time(20_000)
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in north.train(plan, plan_hash, ring)]
    await world.deliver(north.name, Verb.PROPOSE, north.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits(north.name)[-1]
    reveal = north.reveal(plan, ring, commit, commit_hash)
    for frame in split(reveal.id, reveal.encode()):
        await world.inbox.message(world.topics.up(MemberKind.GATEWAY, north.name, Verb.REVEAL), frame)
    reply = await world.ask(Command.RELEASE_ROLLBACK)
    assert (reply.error, state_of(world)) == ("releases_changed", (4, 4))


@pytest.mark.long_cases
@pytest.mark.parametrize("percent", [50, 100])
async def test_an_older_versions_promotion_reaches_members_that_are_too_old_for_the_release(tmp_path, percent):
    world, _ = await with_another_model(tmp_path)
    await world.ask(Command.RELEASE_PROMOTE, version=3, percent=percent)
    await report_too_old(world)
    await world.ask(Command.RELEASE_PROMOTE, version=1)
    assert state_of(world) == (1, 1)
