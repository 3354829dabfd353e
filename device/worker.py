"""The worker thread that schedules the trainer's tasks, so that the device's loop never blocks on training.

Training comes first. The thread also checks the device's data, and does idle work for applications while there is
nothing to train. If the training process hangs or crashes in `MAX_CONSECUTIVE_FAILURES` trainings in a row, the device
is not ready. The thread then repeats the failed work at growing intervals, without sending the result, until the
process survives it.

If the same number of trainings in a row raise an error, the device is unhealthy. It still takes part in rounds, since
a decline delays nobody. Between rounds, the thread repeats the last training in the same way, until one succeeds.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Final

from fleetfed.device.purposes.jobs import RoundJob
from fleetfed.device.round.events import TrainingDeclined, TrainingDone
from fleetfed.device.training import work
from fleetfed.device.training.checked_examples import JudgeFile
from fleetfed.device.training.child import UserCodeError
from fleetfed.device.training.crashing_models import Probes
from fleetfed.device.training.supervisor import (
    AnyTrainer,
    ProcessClosedError,
    ProcessFailedError,
    TrainerProcess,
    run_on,
)
from fleetfed.device.training.trainer import (
    Signals,
    TrainingCancelledError,
    TrainingDeclinedError,
    UnfitPlanError,
    Work,
)
from fleetfed.device.update import ModelJob, TrainingJob
from fleetfed.shared.aggregate.quantize import NonFiniteDeltaError
from fleetfed.shared.errors import (
    ConfigError,
    DataError,
    DataProblem,
    FleetFedError,
    LocalProtocolError,
    RemoteProtocolError,
    StorageError,
)
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system.logs import make_thread
from fleetfed.shared.wire.messages import DeclineReason

_log = logging.getLogger(__name__)

RETRY_SECONDS = 10.0
"""The interval between checks of unusable data, and the delay before the first retry of failed work."""
MAX_CONSECUTIVE_FAILURES: Final = 3
"""After this many failures of the training process, the device is not ready. After this many errors, it is unhealthy.
"""
_MAX_RETRY_SECONDS: Final = 600.0
_MIN_FAILURES_TO_REPLACE_PROCESS: Final = 2
_MAX_FAILURES_TO_REPLACE_PROCESS: Final = 60
"""The training process is replaced after n failed attempts. n doubles each time, from the minimum to the maximum."""


@dataclass(frozen=True, slots=True)
class DataState:
    """Whether the device can train on its data.

    Attributes:
        problem: why the device cannot train, as a stable label; empty if it can.
        detail: an explanation and a remedy for the person at the device. It never leaves the device.
        failing: whether the problem is a training process that hangs, crashes or runs out of memory.
    """

    problem: str = ""
    detail: str = ""
    failing: bool = False

    def __str__(self) -> str:
        return f"not ready: {self.detail}" if self.problem else ""


@dataclass(frozen=True, slots=True)
class _Repetition:
    """A failed training that is repeated only to learn whether it still fails."""

    job: TrainingJob


@dataclass(frozen=True, slots=True)
class RoundLost:
    """The training process failed in a round. This is reported even if the round is over by then."""

    round: int
    reason: DeclineReason
    detail: str


TrainingEnd = TrainingDone | TrainingDeclined
Job = RoundJob | Work[object]
"""The work for a plan, or a check of the data that raises `ConfigError`."""


class TrainingWorker:
    """Runs one job at a time; a new job cancels the one before it and waits until that has stopped.

    If the data cannot be used, the worker reports that and tries the job again until it is cancelled: the file may
    arrive later.

    Args:
        trainer: the trainer, in this process or in a child process.
        on_result: called in the worker's thread when a job ended, and when `data` or `fault` changes.
        probes: finds files that crash the runtime; None to skip that search.
        judge_for: returns the file that checks the data for a model's card, or None. It is called for every attempt.

    Attributes:
        data: whether the device can train.
        latest: card and file of the latest model, on which failed work is repeated; None before the first.
    """

    def __init__(
        self,
        trainer: AnyTrainer,
        on_result: Callable[[TrainingEnd | DataState | RoundLost], None],
        probes: Probes | None = None,
        *,
        judge_for: Callable[[ModelCard], JudgeFile | None] = lambda _: None,
    ) -> None:
        self._judge_for = judge_for
        self._probes = probes or Probes()
        self._trainer = trainer
        self._process = trainer if isinstance(trainer, TrainerProcess) else None
        self._hang_seconds = self._process.hang_seconds if self._process else math.inf
        self._on_result = on_result
        self._check: work.CheckData | None = None
        self._thread: threading.Thread | None = None
        self._cancel = threading.Event()
        self._finish = threading.Event()
        self._wake = threading.Event()
        self._lock = threading.Lock()
        self._next: tuple[Job | _Repetition, threading.Event] | None = None
        self._idle_work: Callable[[Callable[[], bool]], bool] | None = None
        self._is_answer_unsent = False
        self._stopping = False
        self._failures = 0
        self._failed_work: Work[Any] | None = None
        self._pause = RETRY_SECONDS
        self._attempts = 0
        self._attempts_per_process = _MIN_FAILURES_TO_REPLACE_PROCESS
        self._errors = 0
        self._last_error = ""
        self._repeat_timer: threading.Timer | None = None
        self._repeat_pause_seconds = RETRY_SECONDS
        self._is_resting = False
        self._repetition = threading.Event()
        self.data = DataState()
        self.latest: tuple[ModelCard, Path] | None = None

    @property
    def fault(self) -> str:
        """Why the device is unhealthy; empty if it can train, or lacks only usable data."""
        if self.data.failing or self.data.problem == DataProblem.NO_RUNTIME:
            return str(self.data)
        if self._errors >= MAX_CONSECUTIVE_FAILURES:
            return f"training failed {self._errors} times in a row: {self._last_error}"
        return ""

    def start(self, job: Job) -> None:
        """Start a job; cancel the job before it."""
        if isinstance(job, ModelJob):
            # A training also checks the data. If the data does not fit the job's model, later checks use that model.
            self._check = work.CheckData(job.card)
            self._finish = job.finish
        with self._lock:
            self.cancel()
            self._cancel = threading.Event()
            self._next = (job, self._cancel)
            self._start_thread()

    def check_data(self, *, again: bool = False) -> None:
        """Check whether the `latest` model can be trained on the data. Only ``again`` repeats that for a card."""
        check = work.CheckData(self.latest[0] if self.latest else None)
        if again or check != self._check:
            self._check = check
            self.start(check)

    def rest(self, is_resting: bool) -> None:
        """Suspend repeats of a failed training while the device rests, for example because its owner paused it."""
        with self._lock:
            self._is_resting = is_resting
            if is_resting:
                self._repetition.set()

    def finish_training(self) -> None:
        """End the training after the current batch, with a result."""
        self._finish.set()

    def end_training(self) -> None:
        """Cancel the training. Unusable data is still checked periodically."""
        self.cancel()
        if self.data.problem and self._check is not None:
            self.start(self._check)

    @property
    def is_working(self) -> bool:
        """Whether the thread has anything to do."""
        return self._thread is not None

    def when_idle(self, idle_work: Callable[[Callable[[], bool]], bool]) -> None:
        """Run ``idle_work`` while there is no job. It replaces any earlier idle work.

        A job interrupts the idle work, which starts again afterward. After a job that produced an update, the idle work
        waits for `resume_idle_work`.

        Args:
            idle_work: called in the worker's thread with a function that returns whether to stop. It must return False
                if it stopped early.
        """
        with self._lock:
            self._idle_work = idle_work
            self._start_thread()
        self._wake.set()

    def resume_idle_work(self) -> None:
        """Resume the idle work. Call this when the last update has been sent."""
        with self._lock:
            self._is_answer_unsent = False
            if self._idle_work is not None:
                self._start_thread()

    def _start_thread(self) -> None:
        if self._thread is None:
            self._thread = make_thread(self._run, name="training")
            self._thread.start()

    def cancel(self) -> None:
        """Ask the job to stop."""
        self._cancel.set()

    def close(self) -> None:
        """Cancel all work and end the training process, permanently; `join` waits for the thread."""
        self._stopping = True
        self.cancel()
        self._wake.set()
        self._cancel_repetition()
        if self._process is not None:
            self._process.close()

    def join(self, timeout: float) -> None:
        """Wait until the thread ends, for at most the given seconds; work for idle time is discarded."""
        with self._lock:
            thread = self._thread
            self._idle_work = None
        if thread is not None:
            thread.join(timeout)

    def _run(self) -> None:
        while True:
            while self.data.failing and not self._stopping:
                self._try_to_recover()
            with self._lock:
                if self._stopping or (self._next is None and (self._idle_work is None or self._is_answer_unsent)):
                    self._thread = None
                    return
                job, cancel = self._next or (None, self._cancel)
                self._next = None
            if job is None:
                self._run_idle_work()
            elif isinstance(job, _Repetition):
                self._repeat(job.job, cancel)
            else:
                self._attempt_until_usable(job, cancel)

    def _attempt_until_usable(self, job: Job, cancel: threading.Event) -> None:
        while not cancel.is_set() and self._attempt(job, cancel):
            self._run_idle_work()
            self._renew_process_if_due()
            cancel.wait(RETRY_SECONDS)

    def _renew_process_if_due(self) -> None:
        """Replace the training process at growing intervals while a problem lasts.

        The process remembers the error of a file, and never imports a module twice. So it would miss that a library was
        installed, or that a function or a frozen base was corrected.
        """
        if self._process is None or self.data.problem == DataProblem.MISSING:
            return
        self._attempts += 1
        if self._attempts >= self._attempts_per_process:
            self._attempts, self._attempts_per_process = 0, min(2 * self._attempts, _MAX_FAILURES_TO_REPLACE_PROCESS)
            self._process.renew()

    def _attempt(self, job: Job, cancel: threading.Event) -> bool:
        """Run a job and report its result; return whether to try again because the data cannot be used."""
        try:
            result = self._run_job(job, cancel)
        except ProcessFailedError as error:
            self._on_failure(job, error)
            return False
        if result is None or cancel.is_set():
            return False
        self._set_data(result if isinstance(result, DataState) else DataState())
        if isinstance(result, TrainingEnd):
            if isinstance(job, TrainingJob):
                self._record_result(job, result)
            if isinstance(result, TrainingDone) or not result.is_fault:
                self._failures = 0
                self._pause = RETRY_SECONDS
            self._is_answer_unsent = True
            self._clear_process_failure()
            self._on_result(result)
        return bool(self.data.problem)

    def _set_data(self, data: DataState) -> None:
        if data != self.data:
            self.data = data
            if data.problem:
                _log.warning("%s", data, extra={"reason": data.problem})
            else:
                self._attempts = 0
                self._attempts_per_process = _MIN_FAILURES_TO_REPLACE_PROCESS
                _log.info("ready: the training data is usable")
            self._on_result(data)

    def _run_idle_work(self) -> None:
        idle_work = self._idle_work
        if idle_work is None:
            return
        try:
            # A job does not start while the training process keeps failing, so it interrupts nothing then.
            is_finished = idle_work(
                lambda: self._idle_work is not idle_work or bool(self._next and not self.data.failing)
            )
        except ProcessClosedError:
            is_finished = True
        # An error in idle work must not end this thread, which trains as well.
        except Exception:  # noqa: BLE001
            _log.exception("background work failed. Training is not affected")
            is_finished = True
        with self._lock:
            if is_finished and self._idle_work is idle_work:
                self._idle_work = None

    def _run_job(self, job: Job, cancel: threading.Event) -> TrainingEnd | DataState | None:
        """Return the result of a job; None if it was cancelled.

        Raises:
            ProcessFailedError: the training process failed.
        """
        try:
            if isinstance(job, ModelJob) and (crash := self._probes.known_crash(job.card)):
                return TrainingDeclined(job.plan, DeclineReason.NO_MODEL, f"model {job.card.name}: {crash}")
            if isinstance(job, ModelJob | work.CheckData) and job.card is not None:
                job = replace(job, judge=self._judge_for(job.card))
            if isinstance(job, RoundJob):
                return TrainingDone(job.plan, job.make_update(self._trainer, cancel.is_set))
            run_on(self._trainer, job, self._cancel_when_overdue())
        except ProcessFailedError:
            raise
        except (TrainingCancelledError, ProcessClosedError):
            return None
        except DataError as error:
            return DataState(str(error.problem), str(error))
        # The user's data source, processing function or trainer may raise anything. Only this job fails. SystemExit
        # would end this thread, and with it all training.
        except (Exception, SystemExit) as error:  # noqa: BLE001
            reason, detail = _explain(error)
            if isinstance(job, RoundJob):
                is_plans_fault = isinstance(error, UnfitPlanError | RemoteProtocolError)
                is_fault = reason is DeclineReason.TRAINING_FAILED and not is_plans_fault
                return TrainingDeclined(job.plan, reason, detail[:500], is_fault)
            return DataState(str(DataProblem.UNREADABLE), detail)
        return DataState()

    # --- Trainings that end with an error -----------------------------------------------------------------------------

    def _record_result(self, job: TrainingJob, result: TrainingEnd) -> None:
        """Count an error, or reset the count after a success. Other declines reveal nothing about the device."""
        before = self.fault
        if isinstance(result, TrainingDone):
            self._errors = 0
            self._repeat_pause_seconds = RETRY_SECONDS
            self._attempts = 0
            self._attempts_per_process = _MIN_FAILURES_TO_REPLACE_PROCESS
            self._cancel_repetition()
        elif result.is_fault:
            self._errors = self._errors + 1
            self._last_error = result.detail
            if self._errors >= MAX_CONSECUTIVE_FAILURES:
                self._renew_process_if_due()
                self._repeat_later(job)
        if self.fault != before:
            self._on_result(self.data)

    def _repeat_later(self, job: TrainingJob) -> None:
        self._cancel_repetition()
        self._repeat_timer = threading.Timer(self._repeat_pause_seconds, self._start_repetition, [job])
        self._repeat_timer.daemon = True
        self._repeat_timer.start()

    def _cancel_repetition(self) -> None:
        if self._repeat_timer is not None:
            self._repeat_timer.cancel()

    def _start_repetition(self, job: TrainingJob) -> None:
        with self._lock:
            if self._stopping or not self._errors:
                return
            if self._thread is not None or self._is_resting:
                self._repeat_later(job)
                return
            self._cancel = self._repetition = threading.Event()
            self._next = _Repetition(job), self._cancel
            self._start_thread()

    def _repeat(self, job: TrainingJob, cancel: threading.Event) -> None:
        """Repeat a failed training in a new process, and discard its update."""
        card, model = self.latest or (job.card, job.model)
        if card != job.card:
            # The model has been replaced, so the errors of the old one no longer count.
            self._errors = 0
            self._on_result(self.data)
            return
        if self._process is not None:
            self._process.renew()
        self._repeat_pause_seconds = min(2 * self._repeat_pause_seconds, _MAX_RETRY_SECONDS)
        job = replace(job, model=model, latest=math.inf, finish=threading.Event(), release=None)
        with suppress(ProcessFailedError):
            if isinstance(result := self._run_job(job, cancel), TrainingDone):
                self._record_result(job, result)
                return
        self._repeat_later(job)

    # --- A training process that fails --------------------------------------------------------------------------------

    def _on_failure(self, job: Job, error: ProcessFailedError) -> None:
        crashed = error.reason is DeclineReason.TRAINING_CRASHED
        # A bad model file is not a fault of this device.
        if not (crashed and isinstance(job, ModelJob) and self._probes.find_crash(job.card, job.model)):
            self._failures += 1
        if self._failures >= MAX_CONSECUTIVE_FAILURES or not isinstance(job, RoundJob):
            self._failed_work = job.work() if isinstance(job, RoundJob) else job
            self._set_data(DataState(str(error.reason), error.detail, failing=True))
        if isinstance(job, RoundJob):
            self._on_result(TrainingDeclined(job.plan, error.reason, error.detail))
            self._on_result(RoundLost(job.plan.plan.round, error.reason, error.detail))

    def _try_to_recover(self) -> None:
        """Run idle work during a pause, then repeat the failed work. If the process survives, report ready."""
        pause = self._pause
        self._pause = min(2 * self._pause, _MAX_RETRY_SECONDS)
        until = time.monotonic() + pause
        while not self._stopping and (remaining_seconds := until - time.monotonic()) > 0:
            self._wake.clear()
            self._run_idle_work()
            if self._idle_work is None and not self._stopping:
                self._wake.wait(remaining_seconds)
        failed_work = self._failed_work
        assert failed_work is not None
        if isinstance(failed_work, work.ModelWork):
            card, model = self.latest or (failed_work.card, failed_work.model)
            failed_work = replace(failed_work, card=card, model=model, until=math.inf, latest=math.inf, release=None)
        try:
            run_on(self._trainer, failed_work, self._cancel_when_overdue(pause))
        except ProcessFailedError as error:
            self._set_data(DataState(str(error.reason), error.detail, failing=True))
            return
        except ProcessClosedError:
            return
        except FleetFedError as error:
            _log.debug("the repeated work ended with an error, and the process survived: %s", error)
        self._clear_process_failure()
        self._probes.forget()
        self._set_data(DataState())
        with self._lock:
            # The data may have another problem, so check it. A queued training would do that anyway.
            if self._next is None and self._check is not None:
                self._cancel = threading.Event()
                self._next = self._check, self._cancel

    def _cancel_when_overdue(self, pause: float | None = None) -> Signals:
        """Return signals that cancel work after a timeout, to catch endless loops where no round deadline applies.

        Args:
            pause: for repeated work, the minimum seconds that it may run, even if idle work such as a release is
                waiting.
        """
        # The clock starts at the first call of `is_overdue`, so time spent waiting for another task does not count.
        began = cache(time.monotonic)

        def is_overdue() -> bool:
            elapsed = -began() + time.monotonic()
            if pause is None:
                return elapsed > self._hang_seconds
            return elapsed > pause and (elapsed > self._hang_seconds or self._idle_work is not None)

        return Signals(is_overdue)

    def _clear_process_failure(self) -> None:
        if self._process is not None:
            self._process.failed = False


def _explain(error: BaseException) -> tuple[DeclineReason, str]:
    """Return reason and detail for an error of a job; log the traceback of an unexpected one."""
    if isinstance(error, TrainingDeclinedError):
        return error.reason, error.detail
    if isinstance(error, NonFiniteDeltaError):
        return DeclineReason.DIVERGED, str(error)
    if isinstance(error, ConfigError | LocalProtocolError | StorageError | UserCodeError):
        return DeclineReason.TRAINING_FAILED, str(error)
    _log.error("the trainer raised an exception", exc_info=error)
    return DeclineReason.TRAINING_FAILED, f"{type(error).__name__}: {error}"
