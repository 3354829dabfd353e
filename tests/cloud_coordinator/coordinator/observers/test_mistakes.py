"""What the coordinator says and does when devices report a mistake in their data."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.monitoring import add_metrics
from fleetfed.shared.control.cohorts import describe_shortage, remedy
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.wire.messages import Command, MemberState
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.release.test_forgetting import TRAINED, compare, release
from tests.cloud_coordinator.coordinator.release.test_log import warnings as warnings_of
from tests.cloud_coordinator.coordinator.releasing import named, started
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds
from tests.cloud_coordinator.coordinator.training.test_votes import WORSE, Fleet

UNIT, LABELS = "data_wrong_unit", "data_wrong_labels"

pytestmark = pytest.mark.long


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    """Five devices that train, after their first releases."""
    made = Fleet(tmp_path, 1)
    await made.rounds(3)
    yield made
    await made.world.close()


async def report(fleet: Fleet, *problems: str, healthy: int = 0) -> None:
    """List further devices at the site: one with each of the problems, and some without any."""
    (site,) = fleet.sites
    training = site.devices
    named_problems = {f"x{number}": problem for number, problem in enumerate(problems)}
    stopped = {name: problem for name, problem in named_problems.items() if problem}
    site.devices = [*training, *named_problems, *(f"y{number}" for number in range(healthy))]
    await fleet.world.hear(site.name, Verb.DEVICES, site.listed(now=fleet.world.clock.now, problems=stopped))
    site.devices = training


async def releases_advance(fleet: Fleet) -> bool:
    before = named(fleet.world)
    await fleet.rounds(2)
    return named(fleet.world) != before


@pytest.mark.parametrize(
    ("problems", "healthy", "waits"),
    [((UNIT, UNIT), 13, True), ((UNIT, UNIT), 14, False), ((UNIT, LABELS, LABELS), 0, False)],
    ids=["a tenth", "less than a tenth", "one wrong unit"],
)
async def test_releases_wait_while_two_devices_and_a_tenth_report_a_wrong_unit(fleet, problems, healthy, waits) -> None:
    await report(fleet, *problems, healthy=healthy)
    assert await releases_advance(fleet) != waits
    warnings = await fleet.warnings()
    assert ("releases wait, because several devices report a wrong unit" in warnings) == waits
    assert f"seems to have a wrong unit or column order ({UNIT}): x0" in warnings
    await report(fleet, *[""] * len(problems))
    assert await releases_advance(fleet)
    assert await fleet.warnings() == ""


async def fall_silent(fleet: Fleet) -> None:
    """Two devices report a wrong unit, and then lose their link, which erases their problem."""
    await report(fleet, UNIT, UNIT)
    await fleet.world.pass_time(1)
    (site,) = fleet.sites
    known = fleet.world.coordinator.fleet
    listed = known.lists[site.name]
    devices = (replace(each, state=MemberState.LOST, problem="") if each.problem else each for each in listed.devices)
    known.update_devices(site.name, replace(listed, devices=tuple(devices)))


async def test_wait_outlasts_the_reporters_connections_and_a_restart(fleet: Fleet) -> None:
    await fall_silent(fleet)
    assert not await releases_advance(fleet)
    await fleet.world.restart()
    await fleet.world.join(*fleet.sites)
    assert not await releases_advance(fleet)
    assert fleet.world.coordinator.shared.decisions.current.holds["default"].wrong_unit.keys() == {"x0", "x1"}
    samples = Samples(MetricSource.COORDINATOR)
    add_metrics(samples, fleet.world.coordinator)
    assert [samples.value("fleetfed_release_waiting", cause) for cause in ("wrong_unit", "hold")] == [1, 0]


@pytest.mark.parametrize("is_silent", [True, False])
async def test_one_command_ends_the_wait(fleet: Fleet, is_silent: bool) -> None:
    await (fall_silent(fleet) if is_silent else report(fleet, UNIT, UNIT))
    await fleet.world.pass_time(1)
    assert not (await fleet.world.ask(Command.RELEASE_HOLD, held=0)).result.get("waits")
    assert await releases_advance(fleet)


async def test_other_problems_do_not_hide_a_wrong_unit_but_a_quarantine_does(fleet: Fleet) -> None:
    await report(fleet, UNIT, UNIT, *[f"problem_{number % 5}" for number in range(13)])
    assert not await releases_advance(fleet)
    await fleet.world.ask(Command.FLEET_QUARANTINE, id="x0")
    assert await releases_advance(fleet)


async def test_validation_set_decides_in_spite_of_a_wrong_unit(fleet: Fleet) -> None:
    judged_by(fleet.world, ScriptedEvaluator(0.9, 0.9))
    await report(fleet, UNIT, UNIT)
    assert await releases_advance(fleet)
    assert "releases wait" not in await fleet.warnings()


@pytest.mark.parametrize("problems", [(LABELS,), (UNIT, UNIT)])
@pytest.mark.parametrize("compares", [True, False], ids=["blocked", "not compared"])
async def test_status_advises_no_promotion_while_a_device_reports_a_mistake(fleet: Fleet, problems, compares) -> None:
    fleet.sites[0].compares = compares
    await fleet.rounds(3, comparison=replace(WORSE, candidate=0.9))
    assert "release promote" in await fleet.warnings()
    await report(fleet, *problems)
    warnings = await fleet.warnings()
    assert "release promote" not in warnings
    assert "releases wait" in warnings or "releases are blocked" in warnings


async def test_status_still_says_why_a_tie_is_not_released(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path, 1)
    await release(fleet, TRAINED)
    await compare(fleet, 0.9, 0.9)
    await report(fleet, LABELS)
    warnings = await fleet.warnings()
    assert "must score better" in warnings
    assert "release promote" not in warnings
    await fleet.world.close()


async def test_status_advises_no_promotion_of_an_untested_canary(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=1, sites=("mars",), seconds=60.0)
    judged_by(world, ScriptedEvaluator(0.9))
    await rounds(world, north, 1)
    await world.pass_time(61_000)
    assert "release promote" in await warnings_of(world)
    await world.hear(north.name, Verb.DEVICES, north.listed(now=world.clock.now, problems={"a": LABELS}))
    warnings = await warnings_of(world)
    assert "was skipped" in warnings
    assert "release promote" not in warnings
    await world.close()


async def test_status_says_that_a_site_is_too_small_because_of_a_mistake(fleet: Fleet) -> None:
    (site,) = fleet.sites
    listed = site.listed(now=fleet.world.clock.now, problems={"d0-3": LABELS})
    await fleet.world.hear(site.name, Verb.DEVICES, listed)
    (short_site,) = fleet.world.coordinator.status.current().below_cohort
    assert describe_shortage(short_site).endswith("so it is excluded (data wrong labels: 1)")
    assert "--allow-low-score" in remedy(short_site)
    assert f"({LABELS}): d0-3" in await fleet.warnings()


@pytest.mark.long
async def test_operators_answer_to_a_wrong_unit_outlasts_a_restart(fleet: Fleet) -> None:
    await report(fleet, UNIT, UNIT)
    await fleet.world.pass_time(1)
    await fleet.world.ask(Command.RELEASE_HOLD, held=0)
    await fleet.world.restart()
    await fleet.world.pass_time(1_000)
    await fleet.world.join(*fleet.sites)
    await report(fleet, UNIT, UNIT)
    assert await releases_advance(fleet)
