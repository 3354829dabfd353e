"""Pass events to the device's state machine, and execute the instructions that it returns."""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Callable
from typing import assert_never

from fleetfed.device.agent.disclosure_limit import DisclosureLimit
from fleetfed.device.config import DeviceConfig
from fleetfed.device.incoming.trust import DeviceTrust
from fleetfed.device.link.announcer import Announcer
from fleetfed.device.link.answers import Answers
from fleetfed.device.participation.readiness import Readiness, ReadinessTracker
from fleetfed.device.purposes.jobs import EvaluationJob, QueryJob
from fleetfed.device.reporting.round_log import RoundRecorder
from fleetfed.device.round import events
from fleetfed.device.round.state_machine import DeviceMachine
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.update import TrainingJob
from fleetfed.device.worker import RoundLost, TrainingWorker
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.messages import DeclineReason

_log = logging.getLogger(__name__)


class InstructionExecutor:
    """Owns the device's state machine, and executes its instructions in order.

    Args:
        config: The device's configuration.
        identity: The device's identity.
        store: The open state directory.
        trust: Provides the policy and the fleet's time.
        disclosure: Limits what the unmasked fields of answers reveal.
        worker: Runs the training.
        answers: Signs, stores and sends answers.
        announcer: Publishes the presence.
        recorder: Records outcomes.
        readiness: Tracks the ``[ready]`` conditions and the owner's pause.
        on_declined: Queues the decline for a training that is not allowed to start.

    Attributes:
        machine: The state machine; `restart` replaces it.
        has_contributed: Whether the gateway has accepted an update since this process started.
    """

    def __init__(
        self,
        config: DeviceConfig,
        identity: Identity,
        store: DeviceStore,
        *,
        trust: DeviceTrust,
        disclosure: DisclosureLimit,
        worker: TrainingWorker,
        answers: Answers,
        announcer: Announcer,
        recorder: RoundRecorder,
        readiness: ReadinessTracker,
        on_declined: Callable[[events.TrainingDeclined], None],
    ) -> None:
        self._config = config
        self._id = identity.certificate.id
        self._fleet = identity.certificate.fleet
        self._store = store
        self._trust = trust
        self._disclosure = disclosure
        self._worker = worker
        self._answers = answers
        self._announcer = announcer
        self._recorder = recorder
        self._readiness = readiness
        self._on_declined = on_declined
        self.machine = self._make_machine()
        self.has_contributed = False

    @property
    def total_spending(self) -> PrivacySpending:
        """The privacy spending in all tasks."""
        return self.machine.spending.plus(self._disclosure.in_other_tasks())

    def handle(self, event: events.Event) -> None:
        """Pass an event to the machine, and execute all resulting instructions before the next event."""
        self.machine.other_tasks = self._disclosure.in_other_tasks()
        instructions = self.machine.handle(event, self._trust.clock())
        self._disclosure.spending = self.machine.spending
        for instruction in instructions:
            result = self._execute(instruction)
            if result is not None:
                self.handle(result)
        if any(isinstance(instruction, events.SettleAnswer) for instruction in instructions):
            self.settle_examples()

    def settle_examples(self) -> None:
        """Update the readiness at once, because an update's outcome can change which examples count as new."""
        if (readiness := self._readiness.settle((*self._store.outcomes(), *self.machine.answers))) is not None:
            self.on_readiness(readiness)

    def restart(self) -> None:
        """Stop training and sending, and resume from the durable state with a disconnected machine."""
        self._worker.end_training()
        if self.machine.answer is not None:
            self._answers.abandon(self.machine.answer.message_id)
        self.machine = self._make_machine()
        self.handle(events.ReadinessChanged(self._readiness.conditions.missing is None))
        self.handle(events.PauseChanged(bool(self._readiness.paused)))
        self.settle_examples()

    def on_training_ended(self, result: events.TrainingDone | events.TrainingDeclined) -> None:
        """Pass the result of a training to the machine."""
        self._recorder.on_training_ended()
        if isinstance(result, events.TrainingDone):
            # Trust metadata may have changed during the training.
            verdict = self._trust.receiver.check_plan(result.plan, self._trust.clock())
            result = dataclasses.replace(result, verdict=verdict)
        else:
            log_fields = {"reason": str(result.reason), "round": result.plan.plan.round}
            _log.warning("the device sends no update: %s: %s", result.reason, result.detail, extra=log_fields)
        # Hold the lock, so that two tasks cannot both spend the remaining privacy budget.
        with self._store.ledger.lock:
            self.handle(result)

    def on_round_lost(self, lost: RoundLost) -> None:
        """Report a failure of the training process in the presence, since a decline counts only in an open round."""
        if self.machine.answer is None or self.machine.answer.round != lost.round:
            self._recorder.on_round_lost(lost)
        self._announcer.report_failure(str(lost.reason), lost.round)

    def on_readiness(self, readiness: Readiness) -> None:
        """Notify the machine that the device became ready, or started to rest."""
        self._readiness.conditions = readiness
        _log.info("%s", str(self._readiness.current) or "ready for rounds")
        self._recorder.mark_changed()
        self.handle(events.ReadinessChanged(readiness.missing is None))

    def check_consent(self) -> None:
        """Notify the machine if the owner has paused or resumed the device."""
        if self._readiness.check_consent():
            _log.info("%s", str(self._readiness.current) or "ready for rounds")
            self._recorder.mark_changed()
            self.handle(events.PauseChanged(bool(self._readiness.paused)))

    def count_rejection(self, reason: RejectReason, detail: str) -> None:
        """Count and log a rejected message."""
        self._recorder.count_rejection(reason, detail, self.machine.plan)

    def _make_machine(self) -> DeviceMachine:
        spending = self._disclosure.stored_spending()
        durable = dataclasses.replace(self._store.durable_state(), spending=spending)
        return DeviceMachine(device=self._id, labels=self._config.labels, durable=durable)

    def _execute(self, instruction: events.Instruction) -> events.AnswerStored | None:
        match instruction:
            case events.Train():
                self._start_training(instruction)
            case events.FinishTraining():
                self._worker.finish_training()
            case events.CancelTraining():
                self._recorder.on_training_ended()
                self._worker.end_training()
            case events.Debit(spending):
                self._store.debit(self._fleet, spending)
            case events.SignUpdate():
                return events.AnswerStored(self._sign_update(instruction))
            case events.SignDecline(_, reason, detail):
                answer = self._answers.sign_decline(instruction, allowed=self._disclosure.allowed)
                self._recorder.record_outcome(answer.round, f"declined:{reason}", detail[:300])
                return events.AnswerStored(answer)
            case events.SendAnswer(answer):
                self._answers.send(answer)
            case events.AskForReceipt(answer):
                self._answers.ask_for_receipt(answer)
            case events.AskForResult(answer):
                self._answers.ask_for_result(answer)
            case events.ResumeSending(answer, start):
                self._answers.resume(answer, start=start)
            case events.AbandonSending(message_id):
                self._answers.abandon(message_id)
            case events.SettleAnswer(answer):
                self._settle(answer)
            case events.RecordRound(round_, outcome, detail):
                if outcome in ("cancelled", "missed"):
                    detail = str(self._worker.data) or str(self._readiness.current) or detail
                self._recorder.record_outcome(round_, outcome, detail)
            case events.RecordResult(answer):
                self._recorder.record_result(answer)
            case events.CountRejection(reason, detail):
                self.count_rejection(reason, detail)
            case events.Announce():
                self._announcer.announce()
            case _:
                assert_never(instruction)
        return None

    def _start_training(self, instruction: events.Train) -> None:
        plan = instruction.plan.plan
        if instruction.model is None:
            self._recorder.on_training_started(plan)
            self._worker.start(QueryJob(instruction.plan))
            return
        policy = self._trust.verifier.policy
        if not policy.allows_card(instruction.model.card):
            detail = "the policy no longer allows this model card"
            self._on_declined(events.TrainingDeclined(instruction.plan, DeclineReason.POLICY, detail))
            return
        try:
            release = self._store.release_to_score(plan.compare, instruction.model, policy) if plan.compare else None
        except RemoteProtocolError as error:
            self._on_declined(events.TrainingDeclined(instruction.plan, DeclineReason.NO_MODEL, str(error)))
            return
        self._recorder.on_training_started(plan)
        # An evaluation does not use up the examples that `ready.new_examples` counts.
        if plan.trains:
            self._readiness.on_training_started(plan.round)
        kind: type[TrainingJob | EvaluationJob] = TrainingJob if plan.trains else EvaluationJob
        job = kind.of(instruction, self._store, device=self._id, labels=self._config.labels, seed=self._config.run.seed)
        slack = (plan.deadline - self._trust.clock()) / 1000 - plan.seconds
        latest = time.monotonic() + job.seconds + max(slack, 0.0)
        job = dataclasses.replace(job, latest=latest, release=release, has_floor=self._trust.receiver.floor is not None)
        self._worker.start(job)

    def _sign_update(self, instruction: events.SignUpdate) -> Answer:
        self._readiness.on_update_made(instruction.plan.plan.round)
        usage = self._recorder.usage()
        answer = self._answers.sign_update(
            instruction, usage=usage if self._config.run.telemetry else None, allowed=self._disclosure.allowed
        )
        self._recorder.on_update_made(answer, instruction.update)
        self._announcer.report_speed(self._recorder.work_time)
        self._announcer.on_update_made()
        return answer

    def _settle(self, answer: Answer) -> None:
        self._store.save_outcome(answer)
        accepted = answer.kind is AnswerKind.UPDATE and answer.outcome is AnswerOutcome.ACCEPTED
        if accepted and answer is self.machine.answer:
            self._recorder.on_update_accepted(answer)
            self.has_contributed = True
