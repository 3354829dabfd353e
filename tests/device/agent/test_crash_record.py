"""Only crashes in a row, of one release and since the last boot, make a crash loop."""

from __future__ import annotations

import errno
from contextlib import suppress
from pathlib import Path

import pytest

from fleetfed.device.agent import crash_record
from fleetfed.device.agent.crash_record import CRASH_RESET_UPTIME_MS, STABLE_UPTIME_MS, CrashRecord
from fleetfed.shared.errors import NotReadyError


def fail_twice(state: Path, error: Exception) -> None:
    for _ in range(2):
        with suppress(type(error)), CrashRecord(state, [""]):
            raise error


def test_three_kills_make_a_loop_and_a_clean_stop_ends_it(tmp_path: Path) -> None:
    for _ in range(3):
        assert not CrashRecord(tmp_path, [""]).__enter__().problem
    with CrashRecord(tmp_path, [""]) as record:
        assert "3 times in a row: it was killed" in record.problem
    assert not CrashRecord(tmp_path, [""]).problem


@pytest.mark.parametrize("error", [NotReadyError("no broker"), OSError(errno.ENOSPC, "full")], ids=["outage", "disk"])
def test_outside_cause_makes_no_loop(tmp_path: Path, error: Exception) -> None:
    fail_twice(tmp_path, error)
    assert not CrashRecord(tmp_path, [""]).problem


@pytest.mark.parametrize(
    ("name", "other"), [("VERSION", "0.0"), ("_BOOT_ID_FILE", Path(__file__))], ids=["release", "boot"]
)
def test_another_release_or_boot_inherits_no_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, other: object
) -> None:
    fail_twice(tmp_path, KeyError("oops"))
    assert "KeyError: 'oops'" in CrashRecord(tmp_path, [""]).problem
    monkeypatch.setattr(crash_record, name, other)
    assert not CrashRecord(tmp_path, [""]).problem


@pytest.mark.parametrize(("uptime", "loops_again"), [(STABLE_UPTIME_MS, True), (CRASH_RESET_UPTIME_MS, False)])
def test_loop_ends_once_every_task_has_lasted_and_is_forgotten_later(
    tmp_path: Path, uptime: int, loops_again: bool
) -> None:
    fail_twice(tmp_path, KeyError("oops"))
    now = 0
    record = CrashRecord(tmp_path, ["a", "b"], lambda: now).__enter__()
    record.on_idle("a", has_contributed=True)
    record.on_idle("b", has_contributed=False)
    assert record.problem
    now = uptime
    record.on_idle("b", has_contributed=False)
    assert not record.problem
    assert bool(CrashRecord(tmp_path, [""]).problem) == loops_again


def test_device_that_crashes_in_every_round_is_not_ready_in_between(tmp_path: Path) -> None:
    for _ in range(3):
        fail_twice(tmp_path, KeyError("oops"))
    now = 0
    record = CrashRecord(tmp_path, [""], lambda: now)
    now = CRASH_RESET_UPTIME_MS - 1
    record.on_idle("", has_contributed=False)
    assert record.problem
    now = CRASH_RESET_UPTIME_MS
    record.on_idle("", has_contributed=False)
    assert not record.problem
