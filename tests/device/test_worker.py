"""Covers `TrainingWorker` in `worker.py`: whatever a trainer or its data do, the device goes on."""

from __future__ import annotations

import dataclasses
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.training_jobs import Fixed, evaluation, job, trained
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.device import worker
from fleetfed.device.round.events import TrainingDeclined, TrainingDone
from fleetfed.device.training.trainer import Trained, TrainingDeclinedError, TrainingTask
from fleetfed.device.worker import DataState, TrainingWorker
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import DeclineReason


@pytest.fixture
def said(monkeypatch: pytest.MonkeyPatch) -> queue.Queue[Any]:
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.001)
    return queue.Queue()


def test_worker_retries_the_data_check_until_the_data_is_usable(said: queue.Queue[Any]) -> None:
    missing = DataError(DataProblem.MISSING, "no file")
    fault = ValueError("a fault of the user's code")
    wrong = [missing, missing, missing, ConfigError("no such function"), fault, SystemExit(1)]

    def look(*_: object) -> None:
        if wrong:
            raise wrong.pop(0)

    looking = TrainingWorker(None, said.put)  # type: ignore[arg-type]
    looking.start(look)
    assert [said.get(timeout=PATIENCE) for _ in range(5)] == [
        DataState("data_missing", "no file"),
        DataState("data_unreadable", "no such function"),
        DataState("data_unreadable", "ValueError: a fault of the user's code"),
        DataState("data_unreadable", "SystemExit: 1"),
        DataState(),
    ]
    looking.join(PATIENCE)
    assert said.empty()


def test_cancel_stops_the_data_check_retries(said: queue.Queue[Any]) -> None:
    def look(*_: object) -> None:
        raise DataError(DataProblem.MISSING, "no file")

    looking = TrainingWorker(None, said.put)  # type: ignore[arg-type]
    looking.start(look)
    said.get(timeout=PATIENCE)
    looking.cancel()
    looking.join(PATIENCE)
    looking.start(lambda *_: None)
    assert said.get(timeout=PATIENCE) == DataState()


# --- Trainings --------------------------------------------------------------------------------------------------------


def outcome(result: Any) -> Any:
    done: list[Any] = []
    running = TrainingWorker(Fixed(result), done.append)
    running.start(job())
    running.join(PATIENCE)
    (finished,) = done
    return finished


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (trained(np.nan), DeclineReason.DIVERGED),
        (trained(np.inf), DeclineReason.DIVERGED),
        (TrainingDeclinedError(DeclineReason.BUSY, ""), DeclineReason.BUSY),
        (ZeroDivisionError("oops"), DeclineReason.TRAINING_FAILED),
        (dataclasses.replace(trained(), delta=np.zeros(3, np.float32)), DeclineReason.TRAINING_FAILED),
        (dataclasses.replace(trained(), training_loss=np.nan), DeclineReason.TRAINING_FAILED),
        ("not a result", DeclineReason.TRAINING_FAILED),
    ],
)
def test_any_trainer_failure_becomes_a_decline_with_a_reason(result: Any, reason: DeclineReason) -> None:
    finished = outcome(result)
    assert isinstance(finished, TrainingDeclined)
    assert finished.reason is reason


def test_superseded_job_reports_no_result_after_the_latest_job() -> None:
    done: list[Any] = []
    running = TrainingWorker(Fixed(trained()), done.append)
    running.start(job())
    running.start(job(round=2))
    running.join(PATIENCE)
    assert done[-1].plan.plan.round == 2
    assert len(done) <= 2


def test_data_mismatch_with_the_first_model_stays_reported_between_rounds(said: queue.Queue[Any]) -> None:
    unfit = DataError(DataProblem.UNFIT, "9 classes, the model has 10")
    looked = queue.Queue[ModelCard]()

    class Unfit(Fixed):
        def prepare(self, card: ModelCard) -> str:
            looked.put(card)
            raise unfit

    running = TrainingWorker(Unfit(unfit), said.put)
    running.check_data()
    running.join(PATIENCE)
    # A plan may wait for the first model, and its training begins before anything else is done with that model.
    running.start(job())
    assert said.get(timeout=PATIENCE) == DataState("data_unfit", str(unfit))
    running.end_training()
    assert looked.get(timeout=PATIENCE) == job().card
    running.cancel()
    running.join(PATIENCE)
    assert said.empty(), "it is not ready"


def test_blocked_trainer_uses_one_thread_and_only_the_latest_round_completes() -> None:
    done: list[Any] = []
    release, begun = threading.Event(), []

    class Stuck(Fixed):
        def train(self, task: TrainingTask) -> Trained:
            begun.append(task)
            release.wait(PATIENCE)
            return super().train(task)

    running, threads = TrainingWorker(Stuck(trained()), done.append), threading.active_count()
    for number in range(1, 8):
        running.start(job(round=number))
    assert threading.active_count() == threads + 1
    release.set()
    running.join(PATIENCE)
    assert [finished.plan.plan.round for finished in done] == [7]
    assert len(begun) <= 2


def test_idle_work_waits_until_the_update_is_sent() -> None:
    done: list[Any] = []
    running, threads = TrainingWorker(Fixed(trained()), done.append), threading.active_count()
    running.start(job())
    wait_until(lambda: done)
    worked = threading.Event()

    def work(_: Callable[[], bool]) -> bool:
        worked.set()
        return True

    running.when_idle(work)
    wait_until(lambda: threading.active_count() == threads)
    assert not worked.is_set()
    running.resume_idle_work()
    assert worked.wait(PATIENCE)
    running.join(PATIENCE)


# --- Health -----------------------------------------------------------------------------------------------------------


def run_rounds(running: TrainingWorker, *jobs: Any) -> None:
    for each in jobs:
        running.start(each)
        running.join(PATIENCE)


def test_three_errors_in_a_row_are_a_fault_until_a_training_succeeds() -> None:
    trainer = Fixed(ZeroDivisionError("oops"))
    running = TrainingWorker(trainer, lambda _: None)
    run_rounds(running, job(), job())
    faults = [running.fault]
    run_rounds(running, job())
    assert [*faults, running.fault] == ["", "training failed 3 times in a row: ZeroDivisionError: oops"]
    assert not running.data.problem, "it still takes part in rounds"
    trainer.result = trained()
    run_rounds(running, job())
    assert not running.fault


def test_a_decline_between_errors_does_not_hide_them() -> None:
    trainer = Fixed(None)
    running = TrainingWorker(trainer, lambda _: None)
    for result in [ZeroDivisionError(), trained(np.nan)] * worker.MAX_CONSECUTIVE_FAILURES:
        trainer.result = result
        run_rounds(running, job())
    assert running.fault
    running.close()


@pytest.mark.parametrize(
    ("result", "asked"),
    [
        (trained(np.nan), job()),
        (TrainingDeclinedError(DeclineReason.TOO_FEW_EXAMPLES, ""), job()),
        (trained(), job(dimension=7)),
        (trained(), evaluation()),
    ],
    ids=["diverged", "too few examples", "plan for another model", "trainer cannot evaluate"],
)
def test_declines_that_the_plan_or_the_data_cause_are_no_fault(result: Any, asked: Any) -> None:
    done: list[Any] = []
    running = TrainingWorker(Fixed(result), done.append)
    run_rounds(running, *[asked] * worker.MAX_CONSECUTIVE_FAILURES)
    assert [type(each) for each in done] == [TrainingDeclined] * worker.MAX_CONSECUTIVE_FAILURES
    assert not running.fault


def test_a_fault_ends_without_another_round_and_no_update_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.05)
    done: list[Any] = []
    trainer = Fixed(ZeroDivisionError())
    running = TrainingWorker(trainer, done.append)
    run_rounds(running, *[job()] * worker.MAX_CONSECUTIVE_FAILURES)
    assert running.fault
    trainer.result = trained()
    wait_until(lambda: not running.fault)
    running.join(PATIENCE)
    assert done[-1] == DataState()
    assert not any(isinstance(each, TrainingDone) for each in done)


def test_a_resting_device_repeats_no_failed_training(monkeypatch: pytest.MonkeyPatch) -> None:
    timers: list[Callable[[], None]] = []
    monkeypatch.setattr(threading.Timer, "start", lambda timer: timers.append(partial(timer.function, *timer.args)))
    trainer = Fixed(ZeroDivisionError())
    running = TrainingWorker(trainer, lambda _: None)
    run_rounds(running, *[job()] * worker.MAX_CONSECUTIVE_FAILURES)
    trainer.result = trained()
    faults = []
    for is_resting in (True, False):
        running.rest(is_resting)
        timers[-1]()
        running.join(PATIENCE)
        faults.append(bool(running.fault))
    assert faults == [True, False]
