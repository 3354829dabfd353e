from __future__ import annotations

import dataclasses
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import TrainingCancelledError, TrainingDeclinedError, TrainingTask
from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.system import memory
from fleetfed.shared.system.memory import peak_mb
from fleetfed.shared.wire.messages import (
    DeclineReason,
    Eligibility,
    Optimizer,
    Training,
)

MODEL = zoo.load("digits", seed=1)
CARD = MODEL.card


def settings(directory: Path, **data: Any) -> DeviceConfig:
    return DeviceConfig(
        identity=directory,
        state=directory,
        broker=DeviceEndpoint(host="localhost"),
        data=DataConfig(**{"path": directory / "data.npz", **data}),
    )


@pytest.fixture
def files(tmp_path: Path) -> Path:
    rng = np.random.default_rng(5)
    y = rng.integers(0, 10, 100)
    x = rng.normal(0, 0.1, (100, *CARD.input_shape)).astype(np.float32)
    x[np.arange(100), y % 8, :, 0] += 1
    np.savez(tmp_path / "data.npz", x=x, y=y)
    (tmp_path / "model.tflite").write_bytes(MODEL.data)
    return tmp_path


def task(directory: Path, *, seed: int = 1, eligibility: Eligibility | None = None, **training: Any) -> TrainingTask:
    return TrainingTask(
        training=Training(**{"learning_rate": 0.05, **training}),
        eligibility=eligibility or Eligibility(),
        card=CARD,
        model=directory / "model.tflite",
        rng=np.random.default_rng(seed),
        cancelled=lambda: False,
    )


def test_training_reduces_loss_and_reports_example_and_step_counts(files: Path) -> None:
    trained = TfliteTrainer(settings(files)).train(task(files, epochs=15))
    assert trained.examples == 85
    assert trained.seen == 15 * 85
    assert trained.steps == 15 * 6
    assert trained.holdout_examples == 15
    assert trained.before_loss is not None
    assert trained.holdout_loss is not None
    assert trained.holdout_loss < trained.before_loss * 0.8
    assert trained.holdout_score > trained.before_score
    assert trained.delta.dtype == np.float32
    assert np.abs(trained.delta).max() > 1e-3


def test_the_same_seed_gives_the_same_delta(files: Path) -> None:
    trainer = TfliteTrainer(settings(files))
    first, again, other = (trainer.train(task(files, seed=seed)).delta for seed in (1, 1, 2))
    np.testing.assert_array_equal(first, again)
    assert not np.array_equal(first, other)


def test_training_returns_partial_work_when_the_time_budget_expires(files: Path) -> None:
    trainer = TfliteTrainer(settings(files))
    whole = trainer.train(task(files, epochs=2))
    asked: list[float] = []

    def after_two_steps(needed: float) -> bool:
        asked.append(needed)
        return len(asked) >= 2

    part = trainer.train(dataclasses.replace(task(files, epochs=2), time_is_up=after_two_steps))
    assert (part.steps, part.planned, part.examples) == (2, whole.steps, whole.examples)
    assert (whole.planned, part.holdout_examples) == (0, whole.holdout_examples)
    assert min(asked) > 0, "the evaluation after training takes time too"


def test_example_count_includes_only_the_examples_used_in_training(files: Path) -> None:
    trainer = TfliteTrainer(settings(files))
    some = trainer.train(task(files, epochs=2, samples=30))
    assert (some.examples, some.seen) == (30, 60)
    more_than_there_are = trainer.train(task(files, samples=500))
    assert more_than_there_are.examples == more_than_there_are.seen == 85
    one_batch = trainer.train(task(files, epochs=2, max_steps=1))
    assert one_batch.examples == one_batch.seen == CARD.batch


def test_delta_equals_the_weight_change_and_the_model_file_is_unchanged(files: Path) -> None:
    """One step with a vanishing rate moves nothing; the file itself never changes."""
    trainer = TfliteTrainer(settings(files))
    still = trainer.train(task(files, learning_rate=1e-9, max_steps=1))
    assert still.steps == 1
    assert np.abs(still.delta).max() < 1e-6
    assert (files / "model.tflite").read_bytes() == MODEL.data
    moved = trainer.train(task(files, epochs=3))
    start = read_weights(MODEL.data, CARD.table)
    from fleetfed.shared.model.runtime.interpreter import Model

    model = Model(files / "model.tflite", CARD)
    model.set_weights(start + moved.delta)
    training, holdout = TrainingData(settings(files).data).read(CARD)
    x, y = holdout.batch(np.arange(len(holdout)))
    assert model.evaluate(x, y).score_sum / len(y) == pytest.approx(moved.holdout_score)
    assert len(training) == 85


@pytest.mark.long
def test_proximal_term_reduces_the_delta_norm(files: Path) -> None:
    trainer = TfliteTrainer(settings(files))
    free = trainer.train(task(files, epochs=5, momentum=0.0)).delta
    bound = trainer.train(task(files, epochs=5, momentum=0.0, proximal=5.0)).delta
    assert np.linalg.norm(bound) < 0.7 * np.linalg.norm(free)


def test_training_with_adam_reduces_the_holdout_loss(files: Path) -> None:
    trained = TfliteTrainer(settings(files)).train(
        task(files, optimizer=Optimizer.ADAM, learning_rate=0.003, epochs=10)
    )
    assert trained.before_loss is not None
    assert trained.holdout_loss is not None
    assert trained.holdout_loss < trained.before_loss


@pytest.mark.parametrize("how", ["blow up", "bad start"])
def test_diverged_training_declines_the_round(files: Path, how: str) -> None:
    if how == "bad start":
        file = bytearray(MODEL.data)
        at = CARD.tensors[0].offset
        file[at : at + 4] = np.array([np.nan], dtype="<f4").tobytes()
        (files / "model.tflite").write_bytes(file)
    with pytest.raises(TrainingDeclinedError) as caught:
        # With the proximal term, each step overshoots a thousandfold.
        TfliteTrainer(settings(files)).train(
            task(files, learning_rate=1000.0, epochs=20, proximal=float(how == "blow up"))
        )
    assert caught.value.reason is DeclineReason.DIVERGED


def test_training_with_too_few_examples_declines_the_round(files: Path) -> None:
    with pytest.raises(TrainingDeclinedError) as caught:
        TfliteTrainer(settings(files)).train(task(files, eligibility=Eligibility(minimum_examples=86)))
    assert caught.value.reason is DeclineReason.TOO_FEW_EXAMPLES


def test_mismatched_data_raises_data_error_instead_of_declining(files: Path) -> None:
    """The device says that it is not ready, and tries again."""
    np.savez(files / "data.npz", x=np.zeros((5, 3)), y=np.zeros(5))
    trainer = TfliteTrainer(settings(files))
    for use in (lambda: trainer.prepare(CARD), lambda: trainer.train(task(files))):
        with pytest.raises(DataError, match="the model expects"):
            use()


def test_cancellation_stops_training_within_one_batch(files: Path) -> None:
    asked = []

    def cancelled() -> bool:
        asked.append(1)
        return len(asked) > 5

    with pytest.raises(TrainingCancelledError):
        TfliteTrainer(settings(files)).train(dataclasses.replace(task(files, epochs=1000), cancelled=cancelled))
    assert len(asked) == 6


def test_sensor_function_is_called_for_every_round(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(files))
    (files / "counting_sensor.py").write_text(
        "import numpy as np\nreads = []\n"
        "def read():\n    reads.append(1)\n    n = 20 * len(reads)\n"
        f"    return np.ones((n, *{CARD.input_shape}), np.float32), np.arange(n) % 10\n"
    )
    trainer = TfliteTrainer(settings(files, path=None, function="counting_sensor:read", holdout=0.0))
    assert trainer.train(task(files)).examples == 20
    assert trainer.train(task(files)).examples == 40
    sys.modules.pop("counting_sensor")


def test_the_example_sensor_fits_the_wrist_model(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(Path(__file__).parents[3] / "examples"))
    wrist = zoo.load("wrist", seed=1)
    config = settings(files, path=None, function="sensor:read", processing="sensor:normalize")
    said = TfliteTrainer(config).prepare(wrist.card)
    assert " holdout examples of 128 x 3 values (float32)" in said
    sys.modules.pop("sensor")


# --- A trainer of one's own -------------------------------------------------------------------------------------------


@pytest.mark.long
def test_memory_trim_does_not_change_training_results(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory._is_saving_memory, "is_set", lambda: True)
    trainer = TfliteTrainer(settings(files))
    before = trainer.train(task(files)).delta
    for _ in range(3):
        memory.trim(1 << 20)
    np.testing.assert_array_equal(trainer.train(task(files)).delta, before)
    assert peak_mb() > 10


@pytest.mark.long
def test_a_plan_decides_whether_the_optimizers_state_outlives_the_round(files: Path) -> None:
    trainer, state = TfliteTrainer(settings(files)), files / "optimizer.bin"
    first = trainer.train(task(files, keep_state=True)).delta
    assert state.exists()
    again = trainer.train(replace(task(files, keep_state=True), round=2, counted=(0,))).delta
    assert np.abs(again - first).max() > 1e-4
    after_an_aborted_round = trainer.train(replace(task(files, keep_state=True), round=3, counted=(0,))).delta
    np.testing.assert_array_equal(after_an_aborted_round, first)
    anew = trainer.train(replace(task(files, keep_state=True), since=7, counted=(3,))).delta
    np.testing.assert_array_equal(anew, first)
    trainer.train(task(files))
    assert not state.exists()
