"""One update from top to bottom: train from the plan's model, quantize, pack, then mask and sign.

`TrainingWorker` trains in a thread of its own, so that the device can react to the end of a round meanwhile. The same
thread checks the device's data, and works for applications while there is nothing to train. To save memory, most steps
work in place: beside the delta there are one more float vector, the quantization error, and one of small integers.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self

import numpy as np

from fleetfed.device.events import SignUpdate, Train, TrainingDeclined, TrainingDone
from fleetfed.device.modes import Residual, SignedPlan
from fleetfed.device.state import Answer, AnswerKind
from fleetfed.device.store import DeviceStore
from fleetfed.device.survey import compare_versions, profile_data
from fleetfed.device.trainer import (
    EvaluatingTrainer,
    Trained,
    Trainer,
    TrainingCancelledError,
    TrainingDeclinedError,
    TrainingTask,
)
from fleetfed.shared import dataset, memory
from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.aggregate.projection import check_projection
from fleetfed.shared.aggregate.quantize import NonFiniteDeltaError
from fleetfed.shared.aggregate.scheme import derive_scheme
from fleetfed.shared.datasource import DataConfig
from fleetfed.shared.errors import ConfigError, DataError, DataProblem, LocalProtocolError, StorageError
from fleetfed.shared.logs import make_thread
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.signer import SignedMessage, Signer
from fleetfed.shared.wire.envelope import MessageKind, digest
from fleetfed.shared.wire.messages import Decline, DeclineReason, Optimizer, Plan, Training
from fleetfed.shared.wire.update import UpdateExtension, Usage

_log = logging.getLogger(__name__)

_NO_DELTA: Final = np.empty(0, dtype=np.float32)
MOST_SCALE: Final = 5.0
"""Most times that the delta of an unfinished training is scaled up: more would mostly be noise."""
_FOR_COMPARING: Final = 0.25
"""Part of the training time after which a device gives up comparing two versions."""
LOOK_AGAIN = 10.0
"""Seconds until data that could not be used are checked again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingJob:
    """The training for one plan.

    Attributes:
        plan: the plan.
        card: the model's card.
        model: the model file to start from.
        residual: returns the quantization error to add; called after training, when there is memory for it.
        seed: seed of all randomness; None takes it from the operating system.
        labels: the device's labels, on which its training settings may depend.
        until: when to stop training and return what is done, on the monotonic clock.
        finish: set to do that at once.
        compared: files of the two versions that the plan's survey compares; empty unless the device has both.
    """

    plan: SignedPlan
    card: ModelCard
    model: Path
    residual: Callable[[], Residual | None]
    seed: list[int] | None
    labels: Mapping[str, str] = field(default_factory=dict)
    until: float = math.inf
    finish: threading.Event = field(default_factory=threading.Event)
    compared: tuple[Path, ...] = ()

    @classmethod
    def of(cls, order: Train, store: DeviceStore, *, device: str, labels: Mapping[str, str], seed: int) -> Self:
        """Return the job for an instruction; ``seed`` is the setting, 0 for none."""
        card = store.card(order.model)
        return cls(
            plan=order.plan,
            card=card,
            model=store.model_path(order.model),
            residual=lambda: store.residual(card.layout),
            seed=seed_of(seed, order.plan.plan.round, device) if seed else None,
            labels=labels,
            until=time.monotonic() + order.time / 1000 if order.time else math.inf,
        )


def seed_of(seed: int, round_: int, device: str) -> list[int]:
    """Return the seed of a training; it has the device's id, so that two devices do not make the same noise."""
    return [seed, round_, int.from_bytes(digest(device.encode())[:8], "little")]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class PreparedUpdate:
    """An update without its signature.

    Attributes:
        body: values and meta words: as `aggregate.body` encodes them, or in masked rounds as the ring packs them; then
            `sign` masks them in place.
        dimension: number of values.
        meta_words: number of meta words.
        lost: quantization error, float32 of shape (parameters,); None without error feedback.
        layout: layout hash of the model card that ``lost`` belongs to.
        weight: weight of the update in the mean.
        clipped: as in `QuantizedUpdate`.
        training: the figures of the training; its delta is left out.
    """

    body: bytes | Words
    dimension: int
    meta_words: int
    lost: Residual | None
    layout: bytes
    weight: int
    clipped: float
    training: Trained


# --- The training thread ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DataState:
    """The state of the device's data.

    Attributes:
        problem: why it cannot be trained on, as a stable label; empty if it can.
        detail: the reason for the person at the device, with what to do. It never leaves the device.
    """

    problem: str = ""
    detail: str = ""

    def __str__(self) -> str:
        return f"not ready: {self.detail}" if self.problem else ""


TrainingEnd = TrainingDone | TrainingDeclined


class TrainingWorker:
    """Runs one job at a time; a new job cancels the one before it and waits until that has stopped.

    If the data cannot be used, the worker reports that and tries the job again until it is cancelled: the file may
    arrive later. A trainer that never stops (because a sensor does not answer) blocks one thread, however many rounds
    pass.

    Args:
        trainer: trains.
        on_result: called in the worker's thread when a job ended, and when the state of the data changes.
        source: data that can be checked before there is a model; None if only the trainer can read it.

    Attributes:
        data: the state of the data.
    """

    def __init__(
        self,
        trainer: Trainer,
        on_result: Callable[[TrainingEnd | DataState], None],
        *,
        source: DataConfig | None = None,
    ) -> None:
        self._trainer = trainer
        self._on_result = on_result
        self._source = source
        self._checked: list[ModelCard | None] = []
        self._thread: threading.Thread | None = None
        self._cancel = threading.Event()
        self._finish = threading.Event()
        self._lock = threading.Lock()
        self._next: tuple[TrainingJob | Callable[[], object], threading.Event] | None = None
        self._idle_work: Callable[[Callable[[], bool]], bool] | None = None
        self._update_first = False
        self.data = DataState()

    def start(self, job: TrainingJob | Callable[[], object]) -> None:
        """Start a job, or a check of the data (a function that raises `ConfigError`); cancel the job before it."""
        self.cancel()
        self._cancel = threading.Event()
        if isinstance(job, TrainingJob):
            # A training reads the data, too. If they do not fit its model, they are checked further for that model.
            self._checked = [job.card]
            self._finish = job.finish
        with self._lock:
            self._next = (job, self._cancel)
            self._start_thread()

    def check_data(self, card: ModelCard | None) -> None:
        """Check whether the data can be trained on, unless that was done for this kind of model.

        Args:
            card: card of the newest model; None before the first.
        """
        if self._checked != [card]:
            self._checked = [card]
            self.start(self._read_data)

    def _read_data(self) -> None:
        (card,) = self._checked
        if card is not None:
            self._trainer.prepare(card)
        elif self._source is not None:
            dataset.load(self._source)

    def finish_training(self) -> None:
        """End the training after the current batch, with a result."""
        self._finish.set()

    def end_training(self) -> None:
        """Cancel the training; data that cannot be used is checked further."""
        self.cancel()
        if self.data.problem:
            self.start(self._read_data)

    @property
    def is_working(self) -> bool:
        """Whether the thread has anything to do."""
        return self._thread is not None

    def when_idle(self, work: Callable[[Callable[[], bool]], bool]) -> None:
        """Run ``work`` while there is no job, in place of an earlier call.

        A job interrupts it, and it starts again later: after an update was made, with `resume_idle_work`.

        Args:
            work: called in the worker's thread with a function that returns whether to stop; returns False if it
                stopped.
        """
        with self._lock:
            self._idle_work = work
            self._start_thread()

    def resume_idle_work(self) -> None:
        """Go on with the work for idle time: the update that was made last is sent."""
        with self._lock:
            self._update_first = False
            if self._idle_work is not None:
                self._start_thread()

    def _start_thread(self) -> None:
        if self._thread is None:
            self._thread = make_thread(self._run, name="training")
            self._thread.start()

    def cancel(self) -> None:
        """Ask the job to stop."""
        self._cancel.set()

    def join(self, timeout: float) -> None:
        """Wait until the thread ends, for at most so many seconds; work for idle time is discarded."""
        with self._lock:
            thread = self._thread
            self._idle_work = None
        if thread is not None:
            thread.join(timeout)

    def _run(self) -> None:
        while True:
            with self._lock:
                if self._next is None and (self._idle_work is None or self._update_first):
                    self._thread = None
                    return
                job, cancel = self._next or (None, self._cancel)
                self._next = None
            if job is None:
                self._run_idle_work()
                continue
            if cancel.is_set():
                continue
            result: TrainingEnd | DataState | None = None
            while not cancel.is_set():
                result = self._run_job(job, cancel)
                if cancel.is_set():
                    break
                data = result if isinstance(result, DataState) else DataState()
                if data != self.data:
                    self.data = data
                    if data.problem:
                        _log.warning("%s", data, extra={"reason": data.problem})
                    else:
                        _log.info("ready: the data can be trained on")
                    self._on_result(data)
                if isinstance(result, TrainingEnd):
                    self._update_first = True
                    self._on_result(result)
                if not data.problem:
                    break
                self._run_idle_work()
                cancel.wait(LOOK_AGAIN)
            # A result is as large as the model, and this thread may wait for a long time.
            del job, result

    def _run_idle_work(self) -> None:
        work = self._idle_work
        if work is None:
            return
        try:
            done = work(lambda: self._next is not None or self._idle_work is not work)
        # An error there must not end this thread, which trains as well.
        except Exception:  # noqa: BLE001
            _log.exception("work in idle time failed; training is not affected")
            done = True
        with self._lock:
            if done and self._idle_work is work:
                self._idle_work = None

    def _run_job(
        self, job: TrainingJob | Callable[[], object], cancel: threading.Event
    ) -> TrainingEnd | DataState | None:
        if not isinstance(job, TrainingJob):
            return _check_data(job)
        try:
            return TrainingDone(job.plan, make_update(self._trainer, job, cancel.is_set))
        except DataError as error:
            return DataState(str(error.problem), str(error))
        except TrainingCancelledError:
            return None
        except TrainingDeclinedError as error:
            return TrainingDeclined(job.plan, error.reason, error.detail)
        except NonFiniteDeltaError as error:
            return TrainingDeclined(job.plan, DeclineReason.DIVERGED, str(error))
        except (LocalProtocolError, StorageError) as error:
            return TrainingDeclined(job.plan, DeclineReason.TRAINING_FAILED, str(error))
        # The user's data source, processing function or trainer may raise anything. Only this round fails, with the
        # traceback in the log. SystemExit would end this thread, and with it all training.
        except (Exception, SystemExit) as error:  # noqa: BLE001
            _log.exception("round %d: training failed", job.plan.plan.round)
            return TrainingDeclined(job.plan, DeclineReason.TRAINING_FAILED, f"{type(error).__name__}: {error}"[:500])


def _check_data(check: Callable[[], object]) -> DataState:
    try:
        check()
    except ConfigError as error:
        return DataState(str(error.problem if isinstance(error, DataError) else DataProblem.UNREADABLE), str(error))
    # A trainer of the user's own may raise anything.
    except (Exception, SystemExit) as error:  # noqa: BLE001
        _log.exception("checking the data failed")
        return DataState(str(DataProblem.UNREADABLE), f"{type(error).__name__}: {error}")
    return DataState()


# --- Training, quantizing, signing ------------------------------------------------------------------------------------


def make_update(trainer: Trainer, job: TrainingJob, cancelled: Callable[[], bool]) -> PreparedUpdate:
    """Train for a plan, or evaluate its model; answer its survey; and quantize the result.

    Raises:
        TrainingCancelledError, TrainingDeclinedError: as `Trainer.train`.
        NonFiniteDeltaError: the trainer's delta is not finite.
        DataError: there is no data that can be trained on.
        LocalProtocolError: the plan does not fit the model.
    """
    plan = job.plan.plan
    check_plan(plan, job.card)
    training_rng, rounding_rng = (np.random.default_rng(seed) for seed in np.random.SeedSequence(job.seed).spawn(2))
    task = TrainingTask(
        training=plan.training_of(job.labels),
        eligibility=plan.eligibility,
        card=job.card,
        model=job.model,
        rng=training_rng,
        cancelled=cancelled,
        since=plan.since,
        projection=plan.projection,
        until=job.until,
        time_is_up=lambda needed: job.finish.is_set() or time.monotonic() + needed >= job.until,
    )
    comparison = None
    if job.compared:
        # This comes before the training, which takes all the time that is left.
        reserved = 0.0 if plan.evaluation else (1 - _FOR_COMPARING) * plan.training.seconds
        comparison = compare_versions(trainer, job.card, job.compared, lambda: cancelled() or task.time_is_up(reserved))
    trained = evaluate_model(trainer, task) if plan.evaluation else trainer.train(task)
    # A device without held-out examples has compared the versions on examples that they were trained on.
    if comparison is not None and trained.holdout_examples:
        trained = replace(trained, comparison=comparison)
    if plan.survey is not None and plan.survey.features:
        trained = replace(trained, profile=profile_data(trainer, job.card, plan.survey))
    scale_delta(trained, task.training, job.card)
    update = prepare(trained, job.plan, job.card, rng=rounding_rng, residual=job.residual())
    del trained
    memory.trim(job.card.parameters)
    return update


def evaluate_model(trainer: Trainer, task: TrainingTask) -> Trained:
    """Measure the plan's model; return that as a training without steps, with a zero for each tensor as its delta."""
    if not isinstance(trainer, EvaluatingTrainer):
        detail = f"{type(trainer).__name__} has no method evaluate; see docs/trainers.md"
        raise TrainingDeclinedError(DeclineReason.TRAINING_FAILED, detail)
    measured = trainer.evaluate(task)
    if not math.isfinite(measured.loss + measured.score):
        raise TrainingDeclinedError(DeclineReason.DIVERGED, "a holdout loss that is not finite")
    return Trained(
        delta=np.zeros(len(task.card.tensors), dtype=np.float32),
        examples=0,
        seen=0,
        steps=0,
        training_loss=0.0,
        holdout_examples=measured.examples,
        holdout_score=measured.score,
        holdout_loss=measured.loss,
    )


def scale_delta(trained: Trained, training: Training, card: ModelCard) -> None:
    """Scale a delta in place: to `Training.effective_steps`, or else to the whole work if the time was up.

    Moving statistics are not scaled: they are estimates that do not grow with the work.
    """
    if training.effective_steps and trained.steps:
        factor = _reach(training, training.effective_steps) / _reach(training, trained.steps)
    elif trained.planned > trained.steps:
        factor = min(trained.planned / max(trained.steps, 1), MOST_SCALE)
    else:
        return
    for index, part in enumerate(card.table.splits()):
        if index not in card.statistics:
            trained.delta[part] *= np.float32(factor)


def _reach(training: Training, steps: int) -> float:
    """Return how far a constant gradient moves a weight, in steps of plain descent: FedNova's norm of ``a``."""
    if training.optimizer is not Optimizer.SGD:
        return steps
    moved = velocity = 0.0
    for _ in range(steps):
        gradient = 1 - training.learning_rate * training.proximal * moved
        velocity = training.momentum * velocity + gradient
        moved += training.momentum * velocity + gradient if training.nesterov else velocity
    return moved


def check_plan(plan: Plan, card: ModelCard) -> None:
    """Reject a plan that does not fit its model.

    Raises:
        LocalProtocolError: tensors, parameters or metric are not those of the card, or the projection does not fit
            them.
    """
    if plan.dimension != card.parameters or len(plan.quantization.clips) != len(card.tensors):
        raise LocalProtocolError(
            f"the plan is for {plan.dimension} values in {len(plan.quantization.clips)} tensors, "
            f"the model has {card.parameters} in {len(card.tensors)}"
        )
    if plan.metric is not card.metric:
        raise LocalProtocolError(
            f"the plan asks for the {plan.metric} of a model that is measured by its {card.metric}"
        )
    if plan.projection is not None:
        try:
            check_projection(plan.projection, tuple(slot.size for slot in card.tensors))
        except ValueError as error:
            raise LocalProtocolError(f"the plan's projection: {error}") from error


def prepare(
    trained: Trained, signed: SignedPlan, card: ModelCard, *, rng: np.random.Generator, residual: Residual | None
) -> PreparedUpdate:
    """Quantize and pack the result of a training.

    Under differential privacy, ``residual`` is not used, and the noise comes from the operating system and not from
    ``rng``.

    Args:
        trained: the result of training; its delta is not changed.
        signed: a plan that fits the card (see `check_plan`).
        card: the model card.
        rng: source of the stochastic rounding.
        residual: quantization error of earlier updates, float32 of shape (parameters,); None for none.

    Raises:
        NonFiniteDeltaError: the delta has NaN or infinity.
        RemoteProtocolError: the plan's quantization is not possible.
    """
    scheme = derive_scheme(signed.plan, tuple(slot.size for slot in card.tensors))
    quantized = signed.mode.privacy.quantize(trained, scheme, rng=rng, residual=residual)
    # It is as large as the model, and packing needs memory.
    del residual
    return PreparedUpdate(
        body=signed.mode.secrecy.pack(quantized, scheme.ring),
        dimension=scheme.grid.dimension,
        meta_words=scheme.ring.meta.words,
        lost=quantized.lost,
        layout=card.layout,
        weight=quantized.weight,
        clipped=quantized.clipped,
        training=replace(trained, delta=_NO_DELTA),
    )


def sign(
    order: SignUpdate, *, signer: Signer, now: int, hedge: Callable[[], bytes], usage: Usage | None = None
) -> SignedMessage:
    """Sign an update. It expires with the round.

    Args:
        order: the update, its plan, and the keys for a masked round. There the update's body is masked in place, so it
            can be signed only once.
        signer: in the device's name.
        now: unix milliseconds.
        hedge: returns the device's own secret, `DeviceStore.hedge`; called in masked rounds only.
        usage: to report with the update; None for none.

    Raises:
        RemoteProtocolError: `BAD_BOX`: one of the keys is not valid.
    """
    plan, update, secrecy = order.plan.plan, order.update, order.plan.mode.secrecy
    extension = UpdateExtension(
        mode=secrecy.code,
        suite=secrecy.suite,
        bits=plan.quantization.bits,
        lane_bits=plan.quantization.lane_bits,
        dimension=update.dimension,
        meta_words=update.meta_words,
        plan=order.plan.hash,
        model_sha256=plan.model_sha256,
        usage=usage,
    )
    lifetime = max(plan.expires - now, 1)
    return secrecy.sign(order, extension, signer, now=now, lifetime=lifetime, hedge=hedge)


def sign_decline(signed: SignedPlan, reason: DeclineReason, detail: str, *, signer: Signer, now: int) -> SignedMessage:
    """Sign a decline. It expires with the round.

    Args:
        signed: the plan that is declined.
        reason: the stable label.
        detail: for people. In a private round it is left out where it would tell something of the device's data.
        signer: in the device's name.
        now: unix milliseconds.
    """
    told = detail[:2000] if signed.mode.privacy.may_explain(reason) else ""
    return signer.sign(
        MessageKind.DECLINE,
        Decline(plan=signed.hash, reason=reason, detail=told),
        now=now,
        round=signed.plan.round,
        lifetime=max(signed.plan.expires - now, 1),
    )


def pending_answer(message: SignedMessage, kind: AnswerKind, signed: SignedPlan, *, reason: str = "") -> Answer:
    """Return the record that the device keeps of a signed answer until its receipt.

    Args:
        message: the signed update or decline.
        kind: which of the two it is.
        signed: the plan that it answers.
        reason: of a decline.
    """
    head = message.head
    return Answer(
        round=signed.plan.round,
        plan=signed.hash,
        kind=kind,
        message_id=message.id,
        head=head.hash,
        expires=signed.plan.expires,
        size=head.message_size,
        reason=reason,
        signer=signed.signer,
    )
