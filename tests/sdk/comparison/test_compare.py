"""`Run.compare` on simulated runs."""

from __future__ import annotations

import copy
import pickle
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import X, Y, run
from fleetfed_testing.trainers import HeavyBall
from safetensors.numpy import load

from fleetfed import Run
from fleetfed.device.training.trainer import Evaluated, Trained, TrainingTask
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.sdk.comparison.baselines import ALONE_LABEL, CENTRAL_LABEL, FEDAVG_LABEL
from fleetfed.sdk.comparison.compare import INITIAL_MODEL_LABEL, RUN_LABEL
from fleetfed.shared.errors import ConfigError

PAIR = {"a": (X[:60], Y[:60]), "b": (X[60:100], Y[60:100])}
TEST = X[200:], Y[200:]


@dataclass
class Halfway:
    """A custom trainer that moves the only weight halfway to its goal."""

    goal: float
    examples: int

    def prepare(self, card: object) -> str:
        return ""

    def train(self, task: TrainingTask) -> Trained:
        w = (task.tensors()["w"] + self.goal) / 2
        return Trained.from_tensors(task, {"w": w}, examples=self.examples, training_loss=0.0)


class Evaluating(Halfway):
    def evaluate(self, task: TrainingTask) -> Evaluated:
        return Evaluated(loss=abs(task.tensors()["w"].item() - self.goal), examples=self.examples)


def run_custom(rounds: int, *trainers: Halfway, **settings: Any) -> Run:
    file, card = build_from_tensors({"w": np.zeros(1, np.float32)}, name="point")
    data: dict[str, Any] = {str(index): {} for index in range(len(trainers))}
    return run(rounds, Run(model=file, card=card), data, trainer=lambda name, _: trainers[int(name)], **settings)


def weight(tensors: dict[str, Any]) -> dict[str, float]:
    return {"w": tensors["w"].item()}


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_fedavg_is_the_exact_mean_by_examples_whatever_limits_the_run() -> None:
    rows = (
        run_custom(2, Halfway(8000, 3_000_000), Halfway(0, 1_000_000), weight_cap=1, server="fedavg")
        .compare(weight)
        .rows
    )
    assert rows[FEDAVG_LABEL].curve == (0, 3000, 4500)
    assert rows[FEDAVG_LABEL].traffic == 2 * 2 * (4 + 4)
    assert rows[ALONE_LABEL].metrics == {"w": (6000 + 0) / 2}
    assert rows[RUN_LABEL].metrics["w"] < 4000
    assert CENTRAL_LABEL not in rows


def test_fedavg_has_the_cooldown_of_a_continued_run() -> None:
    trainers = [Halfway(0.01, 10), Halfway(0.01, 10)]
    data: dict[str, Any] = {"0": {}, "1": {}}
    first = run_custom(1, *trainers)
    result = run(8, first, data, trainer=lambda name, _: trainers[int(name)], server="fedavg", cooldown=1)
    remaining = 0.005 * np.cumprod([1 - left / 9 / 2 for left in range(8, 0, -1)])
    assert result.compare(weight).rows[FEDAVG_LABEL].curve[1:] == pytest.approx(0.01 - remaining, rel=0.01)
    assert weight(load(result.model))["w"] == pytest.approx(0.01 - remaining[-1], rel=0.01)


@pytest.mark.long_cases
@pytest.mark.parametrize("server", [None, "momentum", "fleetfed_testing.trainers:HeavyBall", HeavyBall()])
def test_fedavg_has_the_server_optimizer_of_the_run(server: Any) -> None:
    result = run_custom(3, Halfway(0.01, 10), Halfway(0.01, 10), server=copy.copy(server), clips={"bits": 16})
    reached = weight(load(result.model))["w"]
    assert reached != pytest.approx(0.01 * 7 / 8, rel=0.02)
    for _ in range(2):
        comparison = result.compare(weight)
        assert comparison.rows[FEDAVG_LABEL].metrics["w"] == pytest.approx(reached, rel=0.01)
    assert f"both use the server optimizer {result.history[0]['server_optimizer']}." in str(comparison.notes)


def test_server_optimizer_that_cannot_be_copied_trains_but_is_not_compared() -> None:
    server: Any = HeavyBall()
    server.lock = threading.Lock()
    result = run_custom(1, Halfway(0.01, 10), Halfway(0.01, 10), server=server)
    with pytest.raises(ConfigError, match="cannot be copied"):
        result.compare(weight)


def test_baselines_skip_aborted_rounds_and_absent_devices() -> None:
    present = {1: "01", 2: "0", 3: "12"}
    trainers = (Halfway(goal, 10) for goal in (0.0, 0.004, 0.008, 1.0))
    result = run_custom(
        2, *trainers, server="fedavg", minimum_cohort=2, pace=lambda name, at: 0.0 if name in present[at] else None
    )
    rows = result.compare(weight).rows
    assert rows[FEDAVG_LABEL].curve == pytest.approx((0, 0.001, 0.0035))
    assert rows[ALONE_LABEL].metrics["w"] == pytest.approx((0 + 0.003 + 0.004) / 3)


@pytest.mark.long
def test_fedavg_repeats_the_local_training_of_a_continued_run() -> None:
    exact: dict[str, Any] = {"mode": "plain", "clips": {"bits": 16, "first_bits": 16}, "patch": {"bits": 16}}
    first = run(1, data=PAIR, validation=TEST, **exact)
    unequal: dict[str, Any] = {
        "policy": {"same_work": False},
        "device_labels": {"b": {"class": "fast"}},
        "training_for": [{"labels": {"class": "fast"}, "epochs": 2}],
    }
    second = run(2, first, PAIR, validation=TEST, learning_rate=0.01, monitor="loss", seed=5, **exact, **unequal)
    rows = second.compare().rows
    assert rows[RUN_LABEL].curve == pytest.approx([row["loss"] for row in second.history])
    assert rows[FEDAVG_LABEL].curve == pytest.approx(rows[RUN_LABEL].curve, abs=1e-4)
    assert {rows[name].examples for name in (FEDAVG_LABEL, CENTRAL_LABEL, ALONE_LABEL)} == {rows[RUN_LABEL].examples}


@pytest.mark.long
def test_central_training_learns_the_classes_that_no_device_learns_alone() -> None:
    data = [(X[label == Y], Y[label == Y]) for label in (0, 1)]
    comparison = run(3, data=data, epochs=8, learning_rate=0.01).compare((X[Y < 3], Y[Y < 3]))
    assert comparison.rows[ALONE_LABEL].recall == {"0": 0.5, "1": 0.5, "2": 0}
    assert comparison.rows[CENTRAL_LABEL].recall == pytest.approx({"0": 1, "1": 1, "2": 0}, abs=0.1)
    assert comparison.rows[CENTRAL_LABEL].worst_class == "2"


@pytest.mark.long
def test_run_without_validation_set_is_measured_on_held_out_examples() -> None:
    result = run(2, data=PAIR, monitor="loss")
    comparison = result.compare()
    assert comparison.title == "After 2 rounds, on all devices' held-out examples"
    assert comparison.rows[RUN_LABEL].curve[:2] == pytest.approx(
        [row["holdout_loss"] for row in result.history], abs=1e-3
    )
    assert np.isnan(result.compare(TEST).rows[RUN_LABEL].curve).tolist() == [False, True, False]


@pytest.mark.long
def test_run_without_any_test_data_is_measured_on_weighted_training_examples() -> None:
    result = run(1, data=[PAIR["a"], (*PAIR["b"], np.full(40, 2.0))], holdout=0)
    comparison = result.compare()
    assert comparison.title == "After 1 round, on all devices' training examples"
    pooled = X[:100], Y[:100], np.repeat([1.0, 2.0], [60, 40])
    assert comparison.rows[RUN_LABEL].metrics == pytest.approx(result.evaluate(pooled))


def test_model_with_only_weights_needs_an_evaluating_trainer_or_a_function() -> None:
    rows = run_custom(1, Evaluating(0.004, 30), Evaluating(0, 10)).compare().rows
    assert rows[INITIAL_MODEL_LABEL].metrics["loss"] == pytest.approx(0.003)
    assert rows[FEDAVG_LABEL].metrics["loss"] == pytest.approx(0.00225)
    result = run_custom(1, Halfway(0.004, 30), Halfway(0, 10))
    with pytest.raises(ConfigError, match="no trainer evaluated any examples"):
        result.compare()
    with pytest.raises(ConfigError, match="must return metrics by name"):
        result.compare(lambda tensors: {})


@pytest.mark.long
def test_notes_report_diverged_trainings_and_a_sample_of_devices() -> None:
    trainers = [Halfway(0.002, 10) for _ in range(51)]
    result = run_custom(1, *trainers)
    trainers[0].goal = np.inf
    comparison = result.compare(weight)
    assert comparison.rows[FEDAVG_LABEL].metrics["w"] == pytest.approx(0.001)
    assert "diverged or were declined in float32 FedAvg, which the baselines lack: 1." in str(comparison)
    assert "50 of the 51 devices" in str(comparison)


def test_pickled_run_keeps_its_model_but_neither_data_nor_trainer() -> None:
    result = run_custom(1, Halfway(0.004, 30), Halfway(0, 10))
    loaded, comparison = pickle.loads(pickle.dumps((result, result.compare(weight))))
    assert loaded.model == result.model
    assert comparison == copy.deepcopy(result).compare(weight)
    with pytest.raises(ConfigError, match="does not have the devices' data"):
        loaded.compare()


def test_best_version_from_a_checkpoint_has_the_same_comparison(tmp_path: Path) -> None:
    first, again = (run(1, data=PAIR, validation=TEST, checkpoint=tmp_path / "run") for _ in range(2))
    assert again.best.compare() == first.compare()


def test_run_with_only_aborted_rounds_cannot_be_compared() -> None:
    with pytest.raises(ConfigError, match="no round made a version"):
        run(1, labels={"ward": "3"}, stop=bool).compare()


@pytest.mark.long
def test_progress_prints_one_full_bar_per_baseline(capsys: pytest.CaptureFixture[str]) -> None:
    result = run(1, data=PAIR)
    result.compare(progress=False)
    result.compare()
    assert capsys.readouterr().out.splitlines() == [
        f"{name:<18}[{'#' * 30}]" for name in (FEDAVG_LABEL, CENTRAL_LABEL, ALONE_LABEL)
    ]


@pytest.mark.tensorflow
@pytest.mark.parametrize("task", ["regression", "reconstruction"])
def test_model_without_classes_is_compared_by_its_error(task: str) -> None:
    import keras

    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(3)])
    model.compile(loss="mse", optimizer=keras.optimizers.SGD(0.02))
    inputs = np.random.default_rng(1).normal(size=(2, 200, 3)).astype(np.float32)
    data = [(x, -x if task == "regression" else None) for x in inputs]
    # With momentum, the fleet would overtake central training on so easy a task.
    comparison = run(15, model, data, server="fedavg").compare()
    errors = {name: row.metrics["error"] for name, row in comparison.rows.items()}
    assert errors[CENTRAL_LABEL] < errors[FEDAVG_LABEL] < errors[INITIAL_MODEL_LABEL] / 2
    assert comparison.metric == "error"
    assert "worst class" not in str(comparison)
