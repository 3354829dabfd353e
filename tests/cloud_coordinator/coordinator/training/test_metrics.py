"""What the coordinator decides by ``monitor``, and what it reports per class and per site."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World, round_config
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.world_client import WorldClient

from fleetfed.sdk.client.pages import ask_metrics
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.control.states import State
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.metric import Metric, missed_baselines
from tests.cloud_coordinator.coordinator.releasing import named, started
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by


def finding(part: float) -> dict[str, Any]:
    """Return the answers of a device on which the model finds this part of each of the five classes."""
    matrix = round(100 * part) * np.eye(5) + round(100 * (1 - part)) * np.roll(np.eye(5), 1, axis=1)
    return {"counts": (500.0, 0.0, *matrix.ravel().tolist())}


async def play(world: World, north: ScriptedGateway, *recalls: float) -> None:
    for recall in recalls:
        assert world.state() is State.COLLECTING
        north.answers, north.correct = finding(recall), 9
        released = world.store.version(named(world)[0])
        assert released is not None
        north.answers["release_counts"] = finding(released.metrics.get("holdout_recall", recall))["counts"]
        await world.run_round(north)


async def last_row(world: World) -> dict[str, Any]:
    return (await world.ask(Command.ROUND_STATUS)).result["history"][-1]


@pytest.mark.long
async def test_monitored_metric_drives_the_target_and_releases(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=1)
    await world.ask(Command.ROUND_START, monitor="recall", target=0.8)
    await play(world, north, 0.3, 0.6, 0.4)
    assert named(world) == [2], "version 3 has the same accuracy, but a lower recall"
    assert not {"recall", "holdout_recall"} & world.manifest().metrics.keys()
    await play(world, north, 0.85)
    await world.restart()
    assert (world.state(), named(world)) == (State.FINISHED, [5])
    await world.close()


@pytest.mark.parametrize(("found", "public"), [(0, 0.9), (1, None)])
@pytest.mark.long
async def test_class_counts_give_a_baseline_that_only_operators_see_exactly(
    tmp_path: Path, found: int, public: float | None
) -> None:
    world, north = await started(tmp_path, every=1)
    matrix = np.zeros((5, 5))
    matrix[:2, :2] = [[899, 0], [101 - found, found]]
    north.answers = {"counts": (1000.0, 0.0, *matrix.ravel().tolist())}
    north.correct = 9
    await world.ask(Command.ROUND_START, rounds=5, metrics=["recall"])
    for _ in range(5):
        await world.run_round(north)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert status["history"][-1]["holdout_baseline_accuracy"] == pytest.approx(0.9 - found / 1000)
    assert ("most frequent class" in str(status["warnings"])) == (not found)
    published = world.coordinator.status.current().history[-1]
    assert published.get("holdout_baseline_accuracy") == public
    assert bool(missed_baselines(published)) == (not found)
    await world.ask(Command.ROUND_EVALUATE)
    await world.run_round(north)
    await world.restart()
    assert "holdout_baseline_accuracy" not in world.manifest().metrics
    await world.close()


@pytest.mark.long
async def test_unmeasured_monitored_metric_produces_a_warning(tmp_path: Path) -> None:
    world, north = await started(tmp_path)
    await world.ask(Command.ROUND_START, rounds=1, monitor="auc")
    await world.run_round(north, then_compare=False)
    (warning,) = (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    assert warning.startswith("round 1 did not measure auc")
    await world.close()


@pytest.mark.long
async def test_a_release_from_before_the_run_is_compared_in_the_new_metric(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=1)
    await world.ask(Command.ROUND_START, rounds=2, metrics=["recall"])
    await play(world, north, 0.5, 0.9)
    await world.ask(Command.ROUND_START, rounds=1, monitor="recall")
    await world.pass_time(2_000)
    await play(world, north, 0.5)
    assert named(world) == [3]
    await world.close()


@pytest.mark.long
async def test_early_stopping_survives_a_restart_and_releases_the_best_version(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=100)
    judged_by(world, ScriptedEvaluator(0.7, 0.9, 0.8))
    await world.ask(Command.ROUND_START, early_stopping=2)
    await play(world, north, 0, 0, 0)
    await world.restart()
    judged_by(world, ScriptedEvaluator(0.9, 0.5))
    await world.join(north)
    await play(world, north, 0)
    assert (world.state(), world.manifest().version, named(world)) == (State.FINISHED, 5, [3])
    await world.ask(Command.ROUND_START, early_stopping=2)
    await world.pass_time(2_000)
    assert world.state() is State.COLLECTING
    await world.close()


@pytest.mark.long_cases
@pytest.mark.parametrize(("sites", "recall"), [(3, 0.5), (2, 0.75)])
async def test_one_masked_sum_cannot_reach_the_target(tmp_path: Path, sites: int, recall: float) -> None:
    world = World(tmp_path, autostart=False, rounds=round_config(minimum_cohort=2, weight_cap=50))
    gateways = [ScriptedGateway(world.fleet, f"s{i}", [f"a{i}", f"b{i}"]) for i in range(sites)]
    for index, gateway in enumerate(gateways):
        gateway.answers = finding(0.5 if index else 1.0)
    await world.join(*gateways)
    await world.ask(Command.ROUND_START, monitor="recall", target=0.6)
    await world.run_round(*gateways)
    row = await last_row(world)
    assert (row["holdout_recall"], "holdout_unconfirmed" in row) == (recall, sites < 3)
    assert world.state() is State.COLLECTING
    await world.close()


@pytest.mark.parametrize("command", [Command.ROUND_START, Command.ROUND_EVALUATE])
async def test_the_report_has_the_pooled_value_and_the_history_the_limited_one(
    tmp_path: Path, command: Command
) -> None:
    world = World(tmp_path, autostart=False, rounds=round_config(minimum_cohort=2, weight_cap=50))
    gateways = [ScriptedGateway(world.fleet, f"s{i}", [f"a{i}", f"b{i}"]) for i in range(3)]
    for gateway, correct in zip(gateways, (1, 8, 9), strict=True):
        gateway.correct = correct
    await world.join(*gateways)
    await world.ask(command)
    await world.run_round(*gateways)
    holdout = (await ask_metrics(WorldClient(world))).holdout
    assert holdout is not None
    found = holdout.values["accuracy"], (await last_row(world))["holdout_accuracy"]
    assert found == pytest.approx((0.6, 0.8), abs=1e-4)
    await world.close()


@pytest.mark.long
async def test_an_evaluation_reports_each_site_of_at_least_a_cohort(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed.cloud_coordinator.coordinator.control.models._MAX_SITES_PER_RESPONSE", 1)
    world = World(tmp_path, autostart=False)
    north = ScriptedGateway(world.fleet, "north", list("abcde"))
    south = ScriptedGateway(world.fleet, "south", list("fghi"), below={"west": ["j"]})
    east = ScriptedGateway(world.fleet, "east", list("klmn"))
    await world.join(north, south, east)
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north, south, east)
    north.answers, south.answers, east.answers = finding(0.9), finding(0.3), finding(0.6)
    assert "has no metric error" in (await world.ask(Command.ROUND_EVALUATE, metrics=["error"])).detail
    await world.ask(Command.ROUND_EVALUATE, metrics=["recall"])
    await world.pass_time(2_000)
    await world.run_round(north, south, east)
    await world.restart()
    client = WorldClient(world)
    report = await ask_metrics(client)
    assert {name: each.values["recall"] for name, each in report.sites.items()} == {"north": 0.9, "south+1": 0.3}
    assert report.holdout is not None
    assert (report.holdout.devices, report.holdout.matrix[0]) == (14, (840, 560, 0, 0, 0))
    site = (await ask_metrics(client, site="north")).holdout
    assert site is not None
    assert site.matrix[0] == (450, 50, 0, 0, 0)
    with pytest.raises(RejectedError, match="at least minimum_cohort"):
        await ask_metrics(client, site="east")
    await world.close()


@pytest.mark.long_cases
@pytest.mark.parametrize("allowed", [False, True])
async def test_plan_requests_metric_counts_only_if_the_policy_allows_it(tmp_path: Path, allowed: bool) -> None:
    world = World(tmp_path, autostart=False, start=False)
    (card,) = (tmp_path / "model").glob("*.card")
    card.write_bytes(replace(ModelCard.decode(card.read_bytes()), metrics=(Metric.RECALL,)).encode())
    world.open()
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, exact_statistics=allowed)
    await world.join(ScriptedGateway(world.fleet, "north", ["a", "b", "c"]))
    assert ("exact_statistics=true" in (await world.ask(Command.ROUND_CHECK, metrics=["recall"])).detail) != allowed
    await world.ask(Command.ROUND_START)
    assert (world.plan()[0].counts is not None) == allowed
    await world.close()
