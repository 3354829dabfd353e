"""What happens in a round reaches the status file and telemetry alike."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from fleetfed_testing.device_driver import UPDATE, answer
from fleetfed_testing.small_models import manifest_of, plan_for, small_model

from fleetfed.device.reporting.round_log import RoundRecorder
from fleetfed.device.reporting.status import StatusFile
from fleetfed.device.reporting.telemetry import TelemetryReporter
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.records import AnswerOutcome
from fleetfed.device.training.delays import Delays
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire.telemetry import Telemetry


def recorded(directory: Path, *steps: Callable[[RoundRecorder], None]) -> tuple[dict[str, Any], Telemetry]:
    status, telemetry = (
        StatusFile(directory / "status.json", device="d-1", software="test"),
        TelemetryReporter(started=0),
    )
    recorder = RoundRecorder(status, telemetry, traffic=ByteCount, clock=lambda: 0, steady_clock=lambda: 0)
    for step in steps:
        step(recorder)
    status.write(0, ByteCount(), {})
    report = telemetry.report(
        0, wire=ByteCount(), model_version=1, released_version=1, spending=PrivacySpending(), cpu_ms=0, memory=0, peak=0
    )
    return json.loads((directory / "status.json").read_text()), report


def test_the_detail_of_an_outcome_stays_on_the_device(tmp_path: Path) -> None:
    status, telemetry = recorded(tmp_path, lambda each: each.record_outcome(3, "declined:too_few_examples", "7 of 10"))
    assert [(row["round"], row["outcome"], row["detail"]) for row in status["rounds"]] == [
        (3, "declined:too_few_examples", "7 of 10")
    ]
    assert (telemetry.rounds, telemetry.reasons) == ({"declined": 1}, {"too_few_examples": 1})
    assert "7 of 10" not in repr(telemetry)


def test_telemetry_counts_a_result_only_if_the_update_is_void(tmp_path: Path) -> None:
    status, telemetry = recorded(
        tmp_path,
        lambda each: each.record_result(answer(1, outcome=AnswerOutcome.ACCEPTED, version=2)),
        lambda each: each.record_result(answer(2, outcome=AnswerOutcome.VOID, reason="late")),
    )
    assert [row["result"] for row in status["rounds"]] == ["counted in version 2", "not counted: late"]
    assert telemetry.rounds == {"void": 1}


def test_rejected_message_is_counted_in_status_and_telemetry(tmp_path: Path) -> None:
    status, telemetry = recorded(tmp_path, lambda each: each.count_rejection(RejectReason.LATE, "", None))
    assert status["rejected"] == telemetry.rejected == {"late": 1}


def test_start_and_reading_are_neither_training_time_nor_extrapolated(tmp_path: Path) -> None:
    now = 1000
    delays = Delays(waiting=7, reading=9)
    status = StatusFile(tmp_path / "status.json", device="d-1", software="test")
    telemetry = TelemetryReporter(started=0)
    recorder = RoundRecorder(
        status, telemetry, traffic=ByteCount, clock=lambda: now, steady_clock=lambda: now, delays=lambda: delays
    )
    data, card = small_model()
    plan = plan_for(card, manifest_of(data, card, version=1, sha256=bytes(32))[0])
    recorder.on_training_started(plan)
    now += 40_000 + 3000 + 500
    delays = Delays(waiting=40_007, reading=3009)
    recorder.on_training_ended()
    assert UPDATE.training is not None
    one_step_of_24 = replace(UPDATE, training=replace(UPDATE.training, planned=24))
    recorder.on_update_made(answer(plan.round), one_step_of_24)
    report = telemetry.report(
        now,
        wire=ByteCount(),
        model_version=1,
        released_version=1,
        spending=PrivacySpending(),
        cpu_ms=0,
        memory=0,
        peak=0,
    )
    assert recorder.work_time == 3000 + 24 * 500
    assert report.trained == recorder.usage().training == 500
