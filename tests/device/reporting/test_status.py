"""Covers the status file: when it is touched, and what it recovers after a crash."""

from __future__ import annotations

import os
from pathlib import Path

from fleetfed_testing.device_driver import answer

from fleetfed.device.reporting.status import TOUCH_INTERVAL_SECONDS, StatusFile
from fleetfed.device.storage.records import AnswerKind, AnswerOutcome
from fleetfed.shared.mqtt.meter import ByteCount

NOW = 1_700_000_000_000


def test_unchanged_status_file_is_touched_periodically(tmp_path: Path) -> None:
    path = tmp_path / "status.json"
    path.write_text("{}")
    status = StatusFile(path, device="d-0", software="test")
    os.utime(path, (0, 0))
    assert status.touch_if_due(NOW) == NOW + TOUCH_INTERVAL_SECONDS * 1000
    assert path.stat().st_mtime > 0
    os.utime(path, (0, 0))
    status.touch_if_due(NOW + 1000)
    assert path.stat().st_mtime == 0
    status.touch_if_due(NOW - 1000)
    assert path.stat().st_mtime > 0


def test_an_outcome_is_urgent_until_it_is_written(tmp_path: Path) -> None:
    status = StatusFile(tmp_path / "status.json", device="d-0", software="test")
    status.on_training_started(1, NOW)
    before = status.urgent
    status.record_outcome(1, "accepted")
    after = status.urgent
    status.write(NOW, ByteCount(sent=0, received=0), {})
    assert (before, after, status.urgent) == (False, True, False)


def test_status_is_rebuilt_from_stored_answers_after_a_crash(tmp_path: Path) -> None:
    answers = [
        answer(1, outcome=AnswerOutcome.ACCEPTED, version=2),
        answer(2, outcome=AnswerOutcome.VOID, reason="late"),
        answer(3, outcome=AnswerOutcome.REJECTED, reason="late"),
        answer(4, AnswerKind.DECLINE, outcome=AnswerOutcome.ACCEPTED),
        answer(5, outcome=AnswerOutcome.ACCEPTED),
    ]
    status = StatusFile(tmp_path / "status.json", device="d-0", software="test", answers=answers)
    rows = [(row["outcome"], row.get("result")) for row in status._rounds.values()]
    assert rows == [
        ("accepted", "counted in version 2"),
        ("void", "not counted: late"),
        ("rejected:late", None),
        ("declined:labels", None),
        ("accepted", None),
    ]
