"""Viewers and site operators get no counts of examples, by any route."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.replies import reply

from fleetfed.cloud_coordinator.coordinator.engine.redaction import without_counts
from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.control.commands import OPERATIONS, Query
from fleetfed.shared.control.replies import CostPage, CostRow, Prices, RoundRow
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Request
from fleetfed.shared.wire.metric import Metric, missed_baselines
from tests.cloud_coordinator.coordinator.control.test_json_feed import feed_of, published
from tests.cloud_coordinator.coordinator.control.test_json_requests import send
from tests.cloud_coordinator.coordinator.control.test_roles import ALLOWED, ROLES
from tests.cloud_coordinator.coordinator.purposes.test_evaluate import INPUTS
from tests.cloud_coordinator.coordinator.releasing import started

COUNTS = {"'examples':", "'holdout_examples':", "'weight':", "'support':", "'matrix': [[", "went from", "0.142857"}
"""The text of counts in a reply. The last one is a recall of 1 in 7."""
_UNROUNDED_SCORE = re.compile(r"'(?:holdout_\w+|accuracy|loss|recall|candidate|release|score|gain)': -?0\.0*[1-9]\d{3}")


async def read_everything(world: World, role: str) -> str:
    signer, text = world.fleet.signer("carol", *ROLES[role]), ""
    queries = [(name, arguments) for name, (_, arguments) in ALLOWED.items() if issubclass(OPERATIONS[name], Query)]
    for name, arguments in [*queries, ("model.metrics", {"site": "north"})]:
        await world.pass_time(200)
        body = Request(command=name, arguments=arguments)
        message = signer.sign(MessageKind.REQUEST, body, now=world.clock.now, lifetime=60_000)
        text += str((await world.ask_again(message, "carol")).result)
    return text


@pytest.mark.parametrize("monitor", ["accuracy", "recall"])
@pytest.mark.parametrize("role", ["viewer", "site operator", "operator"])
@pytest.mark.long
async def test_only_an_operator_of_the_fleet_reads_counts(tmp_path: Path, role: str, monitor: str) -> None:
    world, north = await started(tmp_path, every=1)
    world.coordinator.context.verifier.policy = UNRESTRICTED_POLICY
    feed = feed_of(world)
    matrix = (np.diag([4, 0, 1, 1, 1]) + np.roll(np.diag([10, 7, 6, 6, 6]), 1, axis=1)).ravel().tolist()
    comparison = Comparison(examples=10, candidate=6 / 7, release=4 / 7)
    north.answers = {"counts": (42, 0, *matrix), "comparison": comparison, "profile": (*[0.2] * 5, *INPUTS)}
    north.answers["release_counts"] = north.answers["counts"]
    north.correct = 9
    await world.ask(
        "round.start",
        rounds=4,
        metrics=["recall"],
        monitor=monitor,
        drift={"rounds": 1, "interval": 0},
        aggregation={"mode": "secure", "minimum_cohort": 2, "minimum_sums": 1},
    )
    for _ in range(4):
        await world.run_round(north)
    north.answers["profile"] = (1, 0, 0, 0, 0, *INPUTS)
    await world.ask("round.evaluate")
    await world.run_round(north)

    text = await read_everything(world, role)
    assert all(each in text for each in ("holdout_recall", "have drifted"))
    assert "'candidate':" in text
    assert {each for each in COUNTS if each in text} == (COUNTS if role == "operator" else set())
    assert bool(_UNROUNDED_SCORE.search(text)) == (role == "operator")
    assert not {each for each in COUNTS if each in str(world.coordinator.status.current())}
    feed.publish()
    feed.publish()
    events = published(world, "event")
    assert sum("have drifted" in each.get("warning", "") for each in events) == 1
    unsigned = str([events, published(world, "status"), await send(world, {"command": "round.status"})])
    assert not {each for each in COUNTS if each in unsigned}
    assert not _UNROUNDED_SCORE.findall(unsigned + str(world.coordinator.status.current()))
    await world.ask("model.rollback", version=3)
    assert not [name for name in world.manifest().metrics if name.startswith("holdout_")]
    await world.close()


def test_any_held_out_score_is_rounded_and_small_errors_stay_readable() -> None:
    scores = {"holdout_new_score": 96 / 235, "holdout_error": 0.00123456, "accuracy": 0.98765}
    row = without_counts(reply(RoundRow, holdout_loss=1234.56, **scores))
    assert row.metrics == {"holdout_new_score": 0.41, "holdout_error": 0.00123, "accuracy": 0.98765}
    assert row.holdout_loss == 1230


@pytest.mark.parametrize("metric", ["accuracy", "error"])
@pytest.mark.parametrize("value", [0.5, 0.9699, 0.97, 0.9701, 0.99])
def test_rounding_keeps_whether_a_model_beats_its_baseline(metric: str, value: float) -> None:
    exact = reply(RoundRow, **{f"holdout_{metric}": value, f"holdout_baseline_{metric}": 0.97})
    assert missed_baselines(without_counts(exact).metrics) == missed_baselines(exact.metrics)


def test_gains_in_the_cost_report_are_rounded() -> None:
    row = reply(CostRow, gain=3 / 235, money=None)
    prices = reply(Prices)
    page = without_counts(
        CostPage(rows=(row,), more=False, total=row, first=1, last=1, metric=Metric.ACCURACY, prices=prices)
    )
    assert (page.rows[0].gain, page.total.gain) == (0.01, 0.01)


async def test_the_audit_log_omits_the_ranges_of_histograms(world: World) -> None:
    await world.ask("data.query", query={"features": 1, "bins": 2, "low": [-12.125], "high": [34.625]})
    logged = (await world.ask("audit.list", file="audit.jsonl")).result["data"]
    assert (b"bins" in logged, b"12.125" in logged, b"34.625" in logged) == (True, False, False)
