"""With a validation set, a version that one sum has ruined is discarded, and a search names the device."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.settings.privacy import CoordinatorNoise
from fleetfed.cloud_coordinator.coordinator.training.guard import GuardState
from fleetfed.cloud_coordinator.coordinator.training.ruin import ScoreTrend
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.metric import Metric
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.modes.rounds import secure_settings
from tests.cloud_coordinator.coordinator.training.test_divergence import VALIDATION
from tests.cloud_coordinator.coordinator.training.test_guard import ScriptedEvaluator, judged_by, waiting_for

PRIVATE: dict[str, Any] = {
    "aggregation": {"mode": "plain", "weight_cap": 1},
    "privacy": {"noise_multiplier": 20.0, "participations": 30},
}


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    made = World(tmp_path, autostart=False, rounds=secure_settings(start_when=3))
    yield made
    await made.close()


async def play(world: World, sites: list[ScriptedGateway], *, culprit: str = "", accuracy: float = 0.8) -> bool:
    """Play a round whose version has this accuracy if it invites the culprit. Return whether it was published."""
    await world.pass_time(60_000)
    (plan, plan_hash, ring), before, out = world.plan(), world.manifest().version, world.quarantined()
    judged_by(world, ScriptedEvaluator(accuracy if culprit and culprit not in out else 0.9))
    for site in sites:
        updates = (site.update(each, plan, plan_hash, ring) for each in site.devices if each not in out)
        headers = [each.message.header.encode() for each in updates]
        await world.deliver(site.name, Verb.PROPOSE, site.propose(plan, plan_hash, headers))
        commit, commit_hash, _ = world.commits(site.name)[-1]
        if commit.members:
            await world.deliver(site.name, Verb.REVEAL, site.reveal(plan, ring, commit, commit_hash))
    return world.manifest().version > before


async def trained(
    world: World, *sizes: int, metric: Metric = Metric.ACCURACY, **settings: Any
) -> list[ScriptedGateway]:
    """Return sites of these sizes after 20 good versions, the last three of which are really played."""
    sites = [ScriptedGateway(world.fleet, f"g{i}", [f"d{i}-{j}" for j in range(n)]) for i, n in enumerate(sizes)]
    await world.join(*sites)
    with world.store.transaction():
        world.coordinator.guard.save(GuardState(course=ScoreTrend(versions=17, best=0.9, metric=metric)))
    assert (await world.ask(Command.ROUND_START, **settings)).error == ""
    assert [await play(world, sites) for _ in range(3)] == [True] * 3
    return sites


def suspects(world: World) -> list[str]:
    return [device for each in world.coordinator.invalid_sums.suspects().values() for device in each]


def course_of(accuracies: list[float]) -> ScoreTrend:
    course = ScoreTrend()
    for each in accuracies:
        course = course.with_score(each)
    return course


@pytest.mark.parametrize(
    ("before", "accuracy", "ruined"),
    [
        ([0.9] * 20, 0.84, True),
        ([0.9] * 20, 0.86, False),
        ([0.9] * 19, 0.5, False),
        ([0.9] * 19 + [0.8], 0.76, False),
        ([0.9] * 19 + [0.8], 0.74, True),
        ([0.9, 0.5] + [0.9] * 18, 0.84, True),
        ([0.9] * 9 + [0.5] + [0.9] * 10, 0.84, True),
        ([0.9] * 10 + [0.5] + [0.9] * 9, 0.84, False),
    ],
)
def test_a_version_is_ruined_if_it_is_far_below_the_best(before: list[float], accuracy: float, ruined: bool) -> None:
    assert course_of(before).is_ruined(accuracy, 1000) == ruined


def test_a_gap_within_the_sampling_error_of_a_small_validation_set_ruins_no_version() -> None:
    course = course_of([0.9] * 20)
    assert not course.is_ruined(0.8, 100)
    assert course.is_ruined(0.75, 100)


@pytest.mark.parametrize(("accuracy", "ruined"), [(0.125, False), (0.124, True)])
def test_a_gap_must_exceed_three_standard_errors(accuracy: float, ruined: bool) -> None:
    # At an accuracy of one half on 32 examples, the standard error of a difference is exactly an eighth.
    assert course_of([0.5] * 20).is_ruined(accuracy, 32) == ruined


def test_one_validation_example_cannot_ruin_a_version() -> None:
    assert not course_of([0.93] * 20).is_ruined(0.0, 1)


@pytest.mark.parametrize(("accuracy", "f1", "published"), [(0.82, 0.9, True), (0.9, 0.82, False)])
async def test_the_monitor_decides_whether_a_version_is_ruined(
    world: World, monkeypatch: pytest.MonkeyPatch, accuracy: float, f1: float, published: bool
) -> None:
    metrics = {"accuracy": 0.9, "f1": 0.9, "loss": 0.5}
    monkeypatch.setattr(ScriptedEvaluator, "evaluate", lambda *_: dict(metrics))
    sites = await trained(world, 4, metric=Metric.F1, monitor="f1")
    metrics.update(accuracy=accuracy, f1=f1)
    assert await play(world, sites) == published


@pytest.mark.parametrize("series", VALIDATION)
def test_normal_non_iid_training_ruins_no_version(series: str) -> None:
    accuracies = [int(percent) / 100 for percent in series.split()]
    assert not any(course_of(accuracies[:count]).is_ruined(each, 359) for count, each in enumerate(accuracies))


@pytest.mark.parametrize(("sizes", "accuracy"), [((4,), 0.8), ((4,), 0.1), ((4, 4), 0.8)])
@pytest.mark.long
async def test_ruined_versions_are_discarded_until_the_search_names_the_device(
    world: World, sizes: tuple[int, ...], accuracy: float
) -> None:
    sites = await trained(world, *sizes)
    culprit = sites[-1].devices[2]
    assert not await play(world, sites, culprit=culprit, accuracy=accuracy)
    await world.restart()
    await world.join(*sites)
    published = [await play(world, sites, culprit=culprit, accuracy=accuracy) for _ in range(7)]
    assert published[-1]
    assert suspects(world) == [culprit]
    assert f"Sums are valid without {culprit}." in str((await world.ask(Command.ROUND_STATUS)).result["warnings"])
    assert {each.metrics["accuracy"] for each in world.coordinator.versions.recent if each.round} == {0.9}


async def test_rounds_pause_if_no_device_can_be_left_out(world: World) -> None:
    sites = await trained(world, 3)
    assert not any([await play(world, sites, culprit="d0-0") for _ in range(10)])
    assert world.state() is State.PAUSED
    assert "`fleetfed round resume`" in await waiting_for(world)


async def test_changed_settings_are_blamed_instead_of_a_device(world: World) -> None:
    sites = await trained(world, 4, rounds=3)
    await world.ask(Command.ROUND_START, training={"learning_rate": 9.0})
    assert not await play(world, sites, culprit="d0-0")
    assert "Suspected cause: training.learning_rate" in await waiting_for(world)
    assert not list(world.coordinator.invalid_sums.warnings())


async def test_a_small_fall_after_changed_settings_is_the_baseline_once_rounds_are_resumed(world: World) -> None:
    sites = await trained(world, 4, rounds=3)
    await world.ask(Command.ROUND_START, training={"learning_rate": 0.5})
    assert not await play(world, sites, culprit="d0-0", accuracy=0.84)
    await world.ask(Command.ROUND_RESUME)
    assert [await play(world, sites, culprit="d0-0", accuracy=0.84) for _ in range(2)] == [True, True]


def test_only_secure_rounds_without_dp_allow_a_search() -> None:
    secure = secure_settings(weight_cap=1)
    assert secure.allows_search
    assert not replace(secure, privacy=CoordinatorNoise()).allows_search
    assert not plain_rounds().allows_search


async def test_a_dp_round_discards_a_ruined_version_without_a_search(world: World) -> None:
    pytest.importorskip("dp_accounting")
    sites = await trained(world, 4, **PRIVATE)
    assert not await play(world, sites, culprit="d0-0")
    assert await play(world, sites)
    assert not list(world.coordinator.invalid_sums.warnings())
