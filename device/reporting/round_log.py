"""Record what happens in rounds in three places at once: the log, the status file and telemetry."""

from __future__ import annotations

import logging
from collections.abc import Callable

from fleetfed.device.reporting.status import StatusFile
from fleetfed.device.reporting.telemetry import TelemetryReporter
from fleetfed.device.round.events import PreparedUpdate
from fleetfed.device.storage.records import Answer, AnswerOutcome
from fleetfed.device.training.delays import Delays
from fleetfed.device.worker import RoundLost
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.update import Usage

_log = logging.getLogger(__name__)


class RoundRecorder:
    """Records trainings, outcomes of rounds, and rejected messages.

    Args:
        status: The status file.
        telemetry: The counts for the gateway.
        traffic: Returns the bytes on the connections of this process.
        clock: The fleet's time, in unix milliseconds.
        steady_clock: A monotonic clock, in milliseconds.
        delays: Returns the total time so far that does not count as training time.
    """

    def __init__(
        self,
        status: StatusFile,
        telemetry: TelemetryReporter,
        *,
        traffic: Callable[[], ByteCount],
        clock: Callable[[], Milliseconds],
        steady_clock: Callable[[], Milliseconds],
        delays: Callable[[], Delays] = Delays,
    ) -> None:
        self._status = status
        self._telemetry = telemetry
        self._traffic = traffic
        self._clock = clock
        self._steady_clock = steady_clock
        self._delays = delays
        self._delays_at_start = Delays()

    @property
    def work_time(self) -> Milliseconds:
        """The same as `StatusFile.work_time`."""
        return self._status.work_time

    def usage(self) -> Usage:
        """Return the resources used since the last accepted update, for the next update to report."""
        return self._status.usage.report(self._status.total_traffic(self._traffic()))

    def mark_changed(self) -> None:
        """Schedule a write of the status file."""
        self._status.mark_changed()

    def on_training_started(self, plan: Plan) -> None:
        """Start to measure the training time."""
        self._delays_at_start = self._delays()
        self._status.on_training_started(plan.round, self._clock(), purpose=plan.purpose.kind)
        self._telemetry.on_training_started(self._clock())
        self._status.usage.on_training_started(self._steady_clock())

    def on_training_ended(self) -> None:
        """Stop measuring the training time, whatever the result."""
        delay_ms = sum(self._delays().since(self._delays_at_start))
        self._telemetry.on_training_ended(self._clock() - delay_ms)
        self._status.usage.on_training_ended(self._steady_clock() - delay_ms)

    def on_update_made(self, answer: Answer, update: PreparedUpdate) -> None:
        """Record an update that was signed and stored."""
        delays = self._delays().since(self._delays_at_start)
        self._status.on_update_made(answer.round, self._clock(), update, size=answer.size, delays=delays)
        work = f", {update.training.steps} steps, loss {update.training.training_loss:.4f}" if update.training else ""
        _log.info("round %d: update of %d bytes%s", answer.round, answer.size, work)

    def on_update_accepted(self, answer: Answer) -> None:
        """Record that the gateway has received the usage that this update reported."""
        self._status.usage.on_accepted(answer.size)

    def on_round_lost(self, lost: RoundLost) -> None:
        """Record a failure of the training process in a round that the device did not answer."""
        self._status.record_outcome(lost.round, f"cancelled:{lost.reason}", lost.detail)
        self._telemetry.count_reason(lost.reason)

    def record_outcome(self, round_: int, outcome: str, detail: str) -> None:
        """Record how a round ended for this device; see `events.RecordRound`."""
        _log.info("round %d: %s", round_, f"{outcome}: {detail}" if detail else outcome)
        self._status.record_outcome(round_, outcome, detail)
        self._telemetry.count_outcome(outcome)

    def record_result(self, answer: Answer) -> None:
        """Record whether a model version includes an accepted update."""
        _log.info("round %d: %s", answer.round, self._status.record_result(answer))
        if answer.outcome is AnswerOutcome.VOID:
            self._telemetry.count_outcome(str(answer.outcome))

    def count_rejection(self, reason: RejectReason, detail: str, plan: Plan | None) -> None:
        """Count and log a message that was rejected while ``plan`` was the latest."""
        log_fields = {"reason": str(reason)} | ({} if plan is None else {"round": plan.round})
        _log.warning("message rejected: %s: %s", reason, detail[:300], extra=log_fields)
        self._status.count_rejection(str(reason))
        self._telemetry.count_rejection(str(reason))
