"""Covers what a device's telemetry contains, and when it is due."""

from __future__ import annotations

from fleetfed.device.reporting.telemetry import HOUR_MS, MINUTE_MS, TelemetryReporter
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.telemetry import MAX_TELEMETRY_BYTES, Telemetry

NOW = 1_700_000_000_000


def tell(reporter: TelemetryReporter, now: int = NOW, spending: PrivacySpending | None = None) -> Telemetry:
    return reporter.report(
        now,
        wire=ByteCount(10, 20),
        model_version=3,
        released_version=2,
        spending=spending or PrivacySpending(),
        cpu_ms=100,
        memory=50_000_000,
        peak=60_000_000,
    )


def test_telemetry_is_sent_hourly_when_idle_and_within_a_minute_of_a_change() -> None:
    reporter = TelemetryReporter(started=NOW)
    assert reporter.next_deadline(NOW) == NOW
    tell(reporter)
    assert reporter.next_deadline(NOW) == NOW + HOUR_MS
    reporter.count_outcome("accepted")
    assert reporter.next_deadline(NOW + 5) == NOW + MINUTE_MS
    tell(reporter, NOW + MINUTE_MS)
    assert reporter.next_deadline(NOW + MINUTE_MS) == NOW + MINUTE_MS + HOUR_MS


def test_telemetry_is_due_immediately_after_the_clock_moves_backward() -> None:
    reporter = TelemetryReporter(started=NOW)
    tell(reporter)
    assert reporter.next_deadline(NOW - HOUR_MS) == NOW - HOUR_MS


def test_report_at_once_makes_telemetry_due_immediately() -> None:
    reporter = TelemetryReporter(started=NOW)
    tell(reporter)
    reporter.report_at_once()
    assert reporter.next_deadline(NOW + 1) == NOW + 1


def test_disabled_telemetry_schedules_no_report() -> None:
    assert TelemetryReporter(started=NOW, enabled=False).next_deadline(NOW) is None


def test_telemetry_counts_round_outcomes_reasons_and_rejections() -> None:
    reporter = TelemetryReporter(started=NOW)
    for outcome in ("accepted", "accepted", "declined:busy", "rejected:late", "unanswered"):
        reporter.count_outcome(outcome)
    reporter.count_rejection("bad_signature")
    reporter.on_training_started(NOW)
    reporter.on_training_ended(NOW + 1500)
    reporter.on_training_ended(NOW + 9000)
    told = tell(reporter)
    assert told.rounds == {"accepted": 2, "declined": 1, "rejected": 1, "unanswered": 1}
    assert told.reasons == {"busy": 1, "late": 1}
    assert told.rejected == {"bad_signature": 1}
    assert told.trained == 1500
    assert (told.sent, told.received, told.model_version) == (10, 20, 3)


def test_telemetry_reports_privacy_participations_and_their_limit() -> None:
    told = tell(TelemetryReporter(started=NOW), spending=PrivacySpending(participations=2, most=10))
    assert (told.participations, told.most) == (2, 10)


def test_largest_telemetry_message_fits_the_size_limit() -> None:
    reporter = TelemetryReporter(started=NOW)
    for number in range(100):
        reporter.count_outcome(f"declined:a_reason_of_common_length_{number}")
        reporter.count_rejection(f"a_reason_of_common_length_{number}")
    encoded = codec.encode(tell(reporter))
    assert len(encoded) <= MAX_TELEMETRY_BYTES
    assert codec.decode(Telemetry, encoded, limit=MAX_TELEMETRY_BYTES).rounds == {"declined": 100}
    assert len(codec.encode(tell(TelemetryReporter(started=NOW)))) < 250
