"""Covers members that lack a feature of their fleet: they are shown as too old, get rollbacks, and return.

Each feature is a must-understand field. Add a new one to `FEATURES`, with the builds that lack it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest
from fleetfed_testing import added_limit
from fleetfed_testing.added_limit import LIMITED_EPOCHS
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.mixed_fleet import GATEWAY, PATIENT, TODAY, application_file, pause, restart, start
from fleetfed_testing.newer_data import with_limit
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.trust.policy import OtherCards
from fleetfed.shared.wire.messages import Command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

DEVICE = "d-03"
POLICY = {"other_cards": OtherCards.ANY, "largest_step": 0.0}


@pytest.fixture(scope="module")
def newer(tmp_path_factory):
    """Today's code with the field ``limit``. It runs every process that is not meant to be too old."""
    return TODAY.with_addition(added_limit.__name__, tmp_path_factory.mktemp("newer"))


async def shown(fleet, name, state, unknown=""):
    """Wait until operators see a member in a state, and as too old for a field or not too old at all."""
    command, key = (Command.FLEET_LIST, "gateways") if name == GATEWAY else (Command.FLEET_DEVICES, "devices")
    async with asyncio.timeout(PATIENCE):
        while True:
            for row in (await fleet.ask(command))[key]:
                notes = " ".join(row.get("notes", ()))
                if (row["id"], row["state"], "too_old" in notes) == (name, state, bool(unknown)) and unknown in notes:
                    return
            await asyncio.sleep(0.3)


async def one_round(fleet, **settings):
    last = (await fleet.ask(Command.ROUND_STATUS)).get("round", 0)
    await fleet.begin(1, **settings)
    row = await fleet.finished(last + 1)
    await pause(fleet)
    return row


async def set_policy(fleet, newer, setting):
    await newer.run("keys", "policy", "set", setting, "--keys", fleet.directory.keys, "-c", fleet.directory.operator)


async def limit_card(fleet, newer):
    card = fleet.model.with_name("limited.card")
    card.write_bytes(with_limit(fleet.card.encode()))
    await newer.operate(fleet, "model", "publish", fleet.model, "--card", card)


@dataclass(frozen=True)
class Feature:
    """A must-understand field.

    Attributes:
        turn_on, turn_off: take the fleet and the build of its operator. None if a model rollback ends the field's use.
        state: that of an excluded member between rounds.
        lacking: the builds that do not know the field.
    """

    turn_on: Callable[..., Awaitable]
    turn_off: Callable[..., Awaitable] | None = None
    state: str = "not_ready"
    lacking: tuple[str, ...] = ("previous", "today")


FEATURES = {
    "Plan.limit": Feature(
        turn_on=lambda fleet, _: one_round(fleet, epochs=LIMITED_EPOCHS),
        turn_off=lambda fleet, _: one_round(fleet),
        state="ready",
    ),
    "ModelCard.limit": Feature(turn_on=limit_card),
}
EXCLUSIONS = [
    (field, old, version)
    for field, feature in FEATURES.items()
    for old in (DEVICE, GATEWAY)
    for version in feature.lacking
]


@contextlib.asynccontextmanager
async def fleet_with(directory, newer, others, **rounds):
    """Start a fleet of three devices, in which only the members in ``others`` have another build than ``newer``."""
    async with prepared(
        directory, devices=3, cohort=2, policy=POLICY, rounds=rounds | {"quorum_fraction": 1.0}
    ) as fleet:
        await start(fleet, newer, others)
        await fleet.held_by_all(1)
        yield fleet


@pytest.mark.parametrize(("field", "old", "version"), EXCLUSIONS)
async def test_rollbacks_reach_an_excluded_member(tmp_path, builds, newer, field, old, version):
    feature = FEATURES[field]
    async with fleet_with(tmp_path, newer, {old: builds[version]}) as fleet:
        await fleet.ask(Command.RELEASE_HOLD)
        files, digests = {}, {}
        for number in (2, 3, 4):
            await one_round(fleet)
            digests[number] = await fleet.held_by_all(number)
            await fleet.ask(Command.RELEASE_PROMOTE, version=number)
            files[number] = await application_file(fleet, number)
        assert len(set(files.values())) == 3
        await feature.turn_on(fleet, newer)
        await shown(fleet, old, feature.state, field)

        for number in (3, 2):
            await newer.operate(fleet, "release", "rollback")
            assert await application_file(fleet, number) == files[number]
        restored = await newer.operate(fleet, "model", "rollback", 2)
        assert await fleet.held_by_all(restored["version"]) == digests[2]

        if feature.turn_off:
            await feature.turn_off(fleet, newer)
        await shown(fleet, old, "ready")
        assert await application_file(fleet, 2) == files[2]
        assert (await one_round(fleet))["contributors"] == 3


@pytest.mark.parametrize("old", [DEVICE, GATEWAY])
async def test_rounds_go_on_without_an_excluded_member_until_it_is_upgraded(tmp_path, builds, newer, old):
    async with fleet_with(tmp_path, newer, {old: builds["previous"]}) as fleet:
        row = await one_round(fleet, epochs=LIMITED_EPOCHS)
        if old == GATEWAY:
            assert row["outcome"] == "aborted"
            assert "too old" in " ".join((await fleet.ask(Command.ROUND_STATUS))["warnings"])
        else:
            assert (row["contributors"], row["declined"]) == (2, {"too_old": 1})

        await set_policy(fleet, newer, "limit=1")
        await shown(fleet, old, "not_ready", "policy.limit")
        await restart(fleet, builds["previous"], old)
        await eventually(
            lambda: "too old to understand policy.limit" in fleet.directory.status(old)["not_ready_reason"]
        )
        if old == DEVICE:
            assert (await one_round(fleet, start_when=2))["contributors"] == 2

        await limit_card(fleet, newer)
        await restart(fleet, newer, old)
        await shown(fleet, old, "ready")
        assert (await one_round(fleet, epochs=LIMITED_EPOCHS))["contributors"] == 3


@pytest.mark.parametrize("name", [DEVICE, GATEWAY, COORDINATOR_ID])
async def test_role_that_is_downgraded_in_a_round_with_a_new_plan_and_card_returns_once_they_are_gone(
    tmp_path, builds, newer, name
):
    previous = builds["previous"]
    async with fleet_with(tmp_path, newer, {}, **PATIENT) as fleet:
        await limit_card(fleet, newer)
        await fleet.held_by_all(2)
        fleet.hold("d-01")
        await fleet.begin(1, epochs=LIMITED_EPOCHS)
        await fleet.answered(2)

        await restart(fleet, previous, name)
        if name == COORDINATOR_ID:
            assert "too old to understand ModelCard.limit" in await previous.operate(fleet, "round", "start", code=5)
        else:
            await shown(fleet, name, "not_ready", ".limit")
            await fleet.ask(Command.ROUND_PAUSE)
        fleet.release("d-01")
        await fleet.finished(1)
        restored = await fleet.ask(Command.MODEL_ROLLBACK, version=1)
        await fleet.held_by_all(restored["version"])
        await fleet.begin(1)
        assert (await fleet.finished(2))["contributors"] == 3
        await shown(fleet, DEVICE, "ready")
        await shown(fleet, GATEWAY, "ready")
