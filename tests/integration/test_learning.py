"""Covers whether default settings learn what an independent float32 FedAvg learns, and the warnings if they cannot."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from numpy.random import default_rng
from safetensors.numpy import load

from bench.learning import cooldown as cooldown_bench
from bench.learning.control import control, fleet, learns_less
from bench.support.fedavg import Examples, Fit, Weights
from bench.support.learning_tasks import TASKS, Task, regression

pytestmark = pytest.mark.filterwarnings("ignore:round ")

SHORT = (
    "non_iid",
    "unequal",
    "drift",
    "regression",
    "unscaled",
    "autoencoder",
    "embedding",
    "fine_tuning",
    "batch_norm",
)
LONG = ("rare_20", "rare_late", "sketched", "wide_lanes")


def task_of(name: str, rounds: int = 0) -> Task:
    task = TASKS[name](default_rng(2))
    return replace(task, rounds=rounds or task.rounds)


@dataclass(frozen=True)
class Boosted(Fit):
    """The first device multiplies its delta by a thousand."""

    def __call__(
        self, weights: Weights, examples: Examples, *, seed: Sequence[int] = (0,), live: bool = True
    ) -> Weights:
        trained, factor = super().__call__(weights, examples, seed=seed), 1 if seed[1] else 1000
        return {name: each + factor * (trained[name] - each) for name, each in weights.items()}


@pytest.mark.parametrize("name", ["rare_10", *SHORT, *(pytest.param(each, marks=pytest.mark.slow) for each in LONG)])
@pytest.mark.long
def test_default_settings_learn_as_much_as_float32_fedavg(name: str) -> None:
    exact, task = control(task_of(name, 10 if name in SHORT else 0))
    assert learns_less(task, task.score(task.first), [exact])
    for mode in ("secure", "plain"):
        score, run = fleet(task, mode=mode, cooldown=0)
        assert not learns_less(task, score, [exact]), mode
        assert name in ("unequal", "sketched") or not run.warnings, mode


def test_first_round_of_fine_tuning_is_resolved() -> None:
    exact, task = control(task_of("fine_tuning", 1))
    assert fleet(task)[0] == pytest.approx(exact, rel=0.02)


@pytest.mark.long
def test_first_round_of_a_sketched_classifier_learns_as_much_as_fedavg() -> None:
    exact, task = control(task_of("wide_lanes", 1))
    assert fleet(task)[0] == pytest.approx(exact, abs=1)


@pytest.mark.long
def test_first_round_of_a_sketched_regression_does_not_raise_the_error() -> None:
    task = task_of("sketched", 1)
    assert fleet(task)[0] < task.score(task.first)


@pytest.mark.long
def test_sketch_whose_noise_costs_progress_grows_and_says_so() -> None:
    exact, task = control(regression(default_rng(1), 64, 800, rounds=12))
    score, run = fleet(task, cooldown=0)
    assert not learns_less(task, score, [exact])
    assert run.history[0]["bytes_up"] / 5 <= 40_000 < run.history[-1]["bytes_up"] / 5
    assert ["set aggregation.update_bytes" in each for each in run.warnings] == [True]


@pytest.mark.long
def test_cooled_rounds_leave_the_sketch_and_the_bit_width_as_they_are() -> None:
    task = regression(default_rng(1), 64, 800, rounds=12)
    plain, cooled = (fleet(task, cooldown=cooldown)[1] for cooldown in (0, 0.25))
    before_cooldown = fleet(replace(task, rounds=9), cooldown=0)[1]
    assert cooled.clips is not None
    assert before_cooldown.clips is not None
    assert cooled.clips.undone == before_cooldown.clips.undone
    assert cooled.history[-1]["bytes_up"] == pytest.approx(plain.history[-1]["bytes_up"], rel=0.25)


@pytest.mark.slow
def test_cooldown_lifts_the_last_version_if_few_devices_with_different_classes_take_part() -> None:
    job = cooldown_bench.digits(Path(), seed=1, by="shards")
    cooled, plain = (job.score(job.train(None, job.rounds, cooldown=cooldown)) for cooldown in (0.25, 0))
    assert cooled > plain + 10


@pytest.mark.slow
def test_default_reaches_in_few_rounds_what_fedavg_needs_twice_as_many_for() -> None:
    result = cooldown_bench.measure(cooldown_bench.control_task(Path(), seed=2, name="non_iid"))
    assert result.default > result.fedavg + 3
    assert result.needs > 2


@pytest.mark.long
def test_embedding_rows_that_no_device_trains_keep_their_values() -> None:
    task = task_of("unused_rows", 6)
    moved = load(fleet(task)[1].model)["0.kernel"] - task.first["0.kernel"]
    assert np.linalg.norm(moved[20:]) < 0.1 * np.linalg.norm(moved[:20])


@pytest.mark.long
def test_run_remembers_a_limit_of_its_early_rounds() -> None:
    run = fleet(task_of("regression", 15), policy={"largest_step": 0.03})[1]
    assert not any(row["limits"] for row in run.history[-5:])
    assert "largest_step" in str(run.warnings)


@pytest.mark.long
def test_explicit_update_bytes_are_never_exceeded_and_the_damped_steps_learn() -> None:
    task = regression(default_rng(1), 64, 400, rate=0.01, rounds=12)
    score, run = fleet(task, update_bytes=5000)
    assert max(row["bytes_up"] for row in run.history) / 5 <= 5000
    assert score < task.score(task.first) / 2
    assert ["raise or remove aggregation.update_bytes" in each for each in run.warnings] == [True]


@pytest.mark.parametrize(
    ("name", "cap", "warns"), [("unequal", 1000, True), ("unequal", 3000, False), ("non_iid", 10, False)]
)
@pytest.mark.long
def test_weight_cap_is_reported_only_if_it_changes_the_mean(name: str, cap: int, warns: bool) -> None:
    assert ("weight_cap" in str(fleet(task_of(name, 5), weight_cap=cap)[1].warnings)) == warns


@pytest.mark.long
def test_robust_rule_that_silences_the_only_device_with_a_class_is_reported() -> None:
    labels = {f"d{index}": {"site": f"s{index % 3}"} for index in range(20)}
    run = fleet(task_of("rare_20", 5), robust="median", device_labels=labels)[1]
    assert "aggregation.robust = 'none'" in str(run.warnings)


def test_plain_gateway_leaves_out_a_boosted_update_until_the_named_setting_is_raised() -> None:
    task = replace(task_of("non_iid", 4), fit=Boosted(0.001))
    run = fleet(task, mode="plain")[1]
    assert run.history[-1]["missing"] == {"outlier": 1}
    assert "raise clips.reach" in str(run.warnings)
    assert not fleet(replace(task, rounds=2), mode="plain", clips={"reach": 1000})[1].history[-1]["missing"]
