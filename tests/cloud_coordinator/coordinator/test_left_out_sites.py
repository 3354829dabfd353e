"""Covers a parent gateway that leaves out sites below it, honestly or not."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, round_config, with_cohort
from fleetfed_testing.open_round import SOUTH, Open
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.storage.history import history_row
from fleetfed.shared.control import aborts
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.topics import Verb

BELOW = {"east": ["e0", "e1", "e2"], "west": ["w0", "w1", "w2"]}
WITHOUT_EAST = {"east": "g-east"}
both_modes = pytest.mark.parametrize("mode", ["plain", "secure"])


@pytest.fixture
async def committed(tmp_path: Path) -> AsyncIterator[Callable[..., Any]]:
    """Makes a round with commits for north, which has two sites below it and three devices at each, and for south."""
    worlds: list[World] = []

    async def make(mode: str = "secure", below: dict[str, list[str]] = BELOW, **changes: Any) -> Open:
        settings = {"mode": mode, "weight_cap": 50, "start_when": 13, "quorum_minimum": 3, **changes}
        fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
        world = World(tmp_path, fleet=fleet, rounds=round_config(**with_cohort(3, settings)))
        worlds.append(world)
        north = ScriptedGateway(fleet, "north", ["n0", "n1", "n2"], below=below)
        south = ScriptedGateway(fleet, "south", SOUTH)
        await world.join(north, south)
        return await commit(Open(world, north, south, *world.plan()))

    yield make
    for world in worlds:
        world.coordinator.machine.validate()
        await world.close()


async def commit(round_: Open) -> Open:
    await round_.propose(round_.north)
    await round_.propose(round_.south)
    return round_


async def finish(round_: Open, *, restarts: bool = False, **reveal: Any) -> Any:
    """Deliver north's reveal with these fields, and south's. Return the round's row."""
    await round_.world.deliver("north", Verb.REVEAL, round_.reveal(round_.north, **reveal))
    if restarts:
        await round_.world.restart()
    await round_.world.deliver("south", Verb.REVEAL, round_.reveal(round_.south))
    return history_row(round_.world.coordinator.history[-1])


def warnings(round_: Open) -> list[str]:
    observers = round_.world.coordinator.observers
    return [warning for observer in observers for warning in observer.warnings() if "left out site" in warning]


@pytest.mark.long_cases
@both_modes
@pytest.mark.parametrize("restarts", [False, True])
async def test_sum_without_a_whole_site_counts_the_other_sites(committed: Any, mode: str, restarts: bool) -> None:
    round_ = await committed(mode)
    row = await finish(round_, restarts=restarts, left_out=WITHOUT_EAST)
    assert (row.version, row.committed, row.contributors, row.left_out) == (2, 13, 10, WITHOUT_EAST)
    contributors = round_.world.store.exchange(1, "north").contributors
    assert {member.site for member in contributors} == {"north", "west"}


@pytest.mark.long_cases
@both_modes
async def test_reveal_without_any_site_ends_the_wait_for_its_gateway(committed: Any, mode: str) -> None:
    row = await finish(await committed(mode), restarts=True, left_out=dict.fromkeys(["north", *BELOW], "g-low"))
    assert (row.version, row.contributors, row.failed_reveals) == (2, 4, {})


@pytest.mark.long_cases
@both_modes
async def test_round_aborts_if_the_remaining_sites_miss_the_quorum(committed: Any, mode: str) -> None:
    row = await finish(await committed(mode, quorum_minimum=11), left_out=WITHOUT_EAST)
    assert aborts.explain(row) == "only 10 of 11 required contributors; no sum from g-east"


@pytest.mark.long_cases
@both_modes
@pytest.mark.parametrize(
    "lie",
    [
        {"count": 8},
        {"count": 7, "left_out": WITHOUT_EAST},
        {"count": 9, "left_out": WITHOUT_EAST},
        {"count": 1, "left_out": WITHOUT_EAST | {"west": "g-west"}},
        {"count": 0, "words": b"", "left_out": WITHOUT_EAST},
        {"count": 0, "words": b""},
        {"left_out": {"south": "south"}},
        {"left_out": {"unknown": "g-east"}},
    ],
)
async def test_parent_cannot_leave_out_anything_but_whole_sites_of_its_commit(
    committed: Any, mode: str, lie: dict[str, Any]
) -> None:
    round_ = await committed(mode)
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north, **lie), RejectReason.OUT_OF_RANGE)


@pytest.mark.long
async def test_parent_that_keeps_one_update_of_a_left_out_site_loses_its_sum(committed: Any) -> None:
    round_ = await committed()
    north = round_.north
    kept = [name for name, update in north.updates.items() if update.device not in ("e1", "e2")]
    words = north.masked_sum(kept, round_.ring).astype("<u8").tobytes()
    row = await finish(round_, left_out=WITHOUT_EAST, words=words)
    assert (row.contributors, sum(row.failed_reveals.values())) == (4, 1)


@both_modes
@pytest.mark.parametrize(("first", "second"), [(WITHOUT_EAST, {}), ({}, WITHOUT_EAST)])
async def test_parent_gets_no_second_sum_unmasked_even_after_a_restart(
    committed: Any, mode: str, first: dict[str, str], second: dict[str, str]
) -> None:
    round_ = await committed(mode)
    await round_.world.deliver("north", Verb.REVEAL, round_.reveal(round_.north, left_out=first))
    another = round_.reveal(round_.north, left_out=second)
    await round_.rejected(round_.north, Verb.REVEAL, another, RejectReason.CONFLICT)
    await round_.world.restart()
    await round_.rejected(round_.north, Verb.REVEAL, another, RejectReason.CONFLICT)


@pytest.mark.long_cases
@both_modes
async def test_reveal_with_many_left_out_sites_and_the_longest_names_is_accepted(committed: Any, mode: str) -> None:
    sites = [f"s{number}".ljust(limits.MAX_ID_CHARACTERS, "x") for number in range(25)]
    below = {site: [f"{site[:3]}-{number}" for number in range(3)] for site in sites}
    longest = "\N{GRINNING FACE}" * limits.MAX_ID_CHARACTERS
    row = await finish(await committed(mode, below), left_out=dict.fromkeys(sites, longest))
    assert (row.contributors, len(row.left_out)) == (7, limits.MAX_LISTED_MISSING_MEMBERS)


@pytest.mark.long
async def test_warning_names_the_child_across_a_restart_until_its_site_counts_again(committed: Any) -> None:
    round_ = await committed()
    await finish(round_, left_out={"east": "g-east\x1b"})
    await round_.world.restart()
    (warning,) = warnings(round_)
    assert warning.startswith(r"round 1 left out site east, because the parent of gateway g-east\x1b got no sum")
    await round_.world.join(round_.north, round_.south)
    await finish(await commit(Open(round_.world, round_.north, round_.south, *round_.world.plan())))
    assert warnings(round_) == []
