"""The conditions of ``[ready]``, on the files of a machine that a test writes."""

from __future__ import annotations

import logging
import os
import sys
import time
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.device_driver import answer

from fleetfed.device.config import PowerSource, ReadyConfig
from fleetfed.device.participation import readiness
from fleetfed.device.participation.readiness import Condition, Conditions, Hardware, Readiness, ReadinessWatcher
from fleetfed.device.storage.records import AnswerOutcome
from fleetfed.device.training.trainer import TrainingDeclinedError
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.splitting.fingerprints import count_new
from fleetfed.shared.wire.messages import DeclineReason


class Board:
    """The directories ``sys`` and ``proc`` of a machine."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "sys/class/power_supply").mkdir(parents=True)
        (root / "sys/class/thermal").mkdir()
        (root / "proc/net").mkdir(parents=True)
        self.now = 0

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def supply(self, name: str, **files: str) -> None:
        for file, text in files.items():
            self.write(f"sys/class/power_supply/{name}/{file}", text + "\n")

    def conditions(self, data: DataConfig | None = None, **settings: Any) -> Conditions:
        return Conditions(
            ReadyConfig(**settings),
            data or DataConfig(),
            self.root,
            clock=lambda: self.now,
            hardware=Hardware(self.root),
        )

    def check(self, **settings: Any) -> str:
        found = self.conditions(**settings).check()
        assert (found.missing is None) == (found.detail == "")
        return found.detail


@pytest.fixture
def board(tmp_path: Path) -> Board:
    return Board(tmp_path)


def test_without_conditions_a_device_is_ready(board: Board) -> None:
    assert board.conditions().check() == Readiness()


def test_power_condition_checks_mains_supply_and_battery_level(board: Board) -> None:
    assert board.check(power=PowerSource.MAINS) == "", "a machine without a battery is on mains"
    board.supply("mouse", type="Battery", scope="Device", status="Discharging", capacity="3")
    assert board.check(power=PowerSource.MAINS) == ""
    board.supply("BAT0", type="Battery", status="Discharging", capacity="39")
    assert board.check(power=PowerSource.MAINS) == "the machine is running on battery"
    assert board.check(power=0.4) == "the battery is at 39%, below the required 40%"
    assert board.check(power=0.39) == ""
    board.supply("AC", type="Mains", online="1")
    assert board.check(power=PowerSource.MAINS) == board.check(power=0.4) == ""


def test_unreadable_condition_makes_the_device_not_ready(board: Board) -> None:
    assert board.check(celsius=70.0) == "temperature cannot be read: this machine has no temperature sensor"
    assert "network cannot be read" in board.check(network=("eth0",))
    board.supply("BAT0", type="Battery", status="Discharging")
    assert "power cannot be read" in board.check(power=0.4)


def test_temperature_condition_uses_the_hottest_sensor(board: Board) -> None:
    board.write("sys/class/thermal/thermal_zone0/temp", "41000\n")
    board.write("sys/class/thermal/thermal_zone1/temp", "71400\n")
    assert board.check(celsius=71.0) == "the temperature is 71 °C, above the limit of 71 °C"
    assert board.check(celsius=72.0) == ""


def test_load_excludes_the_cpu_time_of_the_device_process(board: Board, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of 200 seconds of two processors, they are busy for 120, of which this program takes 80."""
    second, own = os.sysconf("SC_CLK_TCK"), 0.0
    monkeypatch.setattr(readiness, "processor_seconds", lambda: own)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    machine = Hardware(board.root)
    board.write("proc/stat", "cpu  0 0 0 0 0 0 0 0 0 0\ncpu0 9\n")
    assert machine.load() == 0
    board.write("proc/stat", f"cpu  {100 * second} 0 {20 * second} {75 * second} {5 * second} 0 0 0 0 0\n")
    own = 80.0
    assert machine.load() == pytest.approx(0.2)


@pytest.mark.parametrize(
    ("hours", "hour", "ready"),
    [("22:00-06:00", 23, True), ("22:00-06:00", 6, False), ("09:00-17:00", 9, True), ("09:00-17:00", 17, False)],
)
def test_hours_condition_uses_local_time_and_can_span_midnight(
    board: Board, hours: str, hour: int, ready: bool
) -> None:
    board.now = round(datetime(2026, 7, 1, hour).astimezone().timestamp() * 1000)
    assert (board.check(hours=hours) == "") is ready


def test_network_condition_checks_the_default_route_interface(board: Board) -> None:
    head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"
    cellular = "wwan0 00000000 0102A8C0 0003 0 0 700 00000000 0 0 0\n"
    board.write("proc/net/route", head)
    assert board.check(network=("eth0",)) == "network cannot be read: this machine has no default route"
    board.write("proc/net/route", head + cellular)
    assert (
        board.check(network=("eth*", "wlan0"))
        == "the default route uses wwan0, but ready.network allows only eth*, wlan0"
    )
    board.write("proc/net/route", head + cellular + "eth1 00000000 0102A8C0 0003 0 0 100 00000000 0 0 0\n")
    assert board.check(network=("eth*", "wlan0")) == ""


@pytest.mark.long
def test_examples_are_new_until_an_update_with_them_is_counted(board: Board) -> None:
    table = board.root / "data.csv"
    table.write_text("a,label\n" + "1,2\n" * 50)

    def new(conditions: Conditions) -> str:
        found = conditions.check()
        assert found.missing in (None, Condition.FEW_NEW_EXAMPLES)
        return found.detail

    source = DataConfig(path=table)
    conditions = board.conditions(source, new_examples=50)
    assert new(conditions) == ""
    conditions.on_training_started(7)
    with table.open("a") as file:
        file.write("1,2\n" * 30)
    assert new(conditions) == "", "its update is not accepted yet"
    conditions.on_update_made(7)
    conditions.settle([answer(7, outcome=AnswerOutcome.ACCEPTED, version=2)])
    assert new(conditions) == "too few new examples since the last update (found 30, need 50)"
    restarted = board.conditions(source, new_examples=50)
    restarted.settle([])
    assert new(restarted) != "", "also after a restart"
    table.write_text("a,label\n" + "3,2\n" * 21)
    assert new(conditions) == "too few new examples since the last update (found 21, need 50)", "a new file"


def test_command_condition_is_met_only_on_exit_status_0(board: Board, monkeypatch: pytest.MonkeyPatch) -> None:
    assert board.check(command="true") == ""
    assert board.check(command="false") == "false exited with status 1"
    assert "command cannot be read: " in board.check(command="no-such-program")
    monkeypatch.setattr(readiness, "_COMMAND_TIMEOUT_SECONDS", 0.05)
    assert "took more than" in board.check(command=f"{sys.executable} -c 'import time; time.sleep(60)'")


def test_readiness_changes_only_after_two_consecutive_checks_agree() -> None:
    hot, cool = Readiness(Condition.TEMPERATURE, "hot"), Readiness()
    found = iter([cool, hot, cool, hot, hot, hot, cool, cool])
    changes: list[Readiness] = []
    watcher = ReadinessWatcher(lambda: next(found), changes.append)
    assert watcher.start() == cool
    watcher.stop()
    for _ in range(7):
        watcher.poll()
    assert changes == [hot, cool]


@pytest.mark.parametrize("kind", ["npz", "npy", "fortran", "idx", "csv", "csv of pandas"])
@pytest.mark.long
def test_new_examples_are_counted_in_a_fixed_size_sliding_window(board: Board, tmp_path: Path, kind: str) -> None:
    path = tmp_path / "window"

    def write(first: int) -> None:
        x = np.arange(3 * first, 3 * (first + 500), dtype=">f4").reshape(-1, 3)
        with (tmp_path / "next").open("wb") as file:
            if kind == "npz":
                np.savez_compressed(file, x=x, y=np.zeros(500), classes=np.array(["a", "b"]), name=np.array("abc"))
            elif kind == "idx":
                file.write(b"\0\0\x0d\x02" + np.array(x.shape, ">u4").tobytes() + x.tobytes())
            elif kind == "csv":
                np.savetxt(file, x, delimiter=",", header="a,b,label", comments="")
            elif kind == "csv of pandas":
                np.savetxt(file, np.c_[np.arange(500), x], delimiter=",", header=",a,b,label", comments="")
            else:
                np.save(file, np.asfortranarray(x) if kind == "fortran" else x)
        (tmp_path / "next").replace(path)

    conditions = board.conditions(DataConfig(path=path), new_examples=50)
    write(0)
    assert conditions.check() == Readiness()
    conditions.on_training_started(1)
    conditions.on_update_made(1)
    conditions.settle([answer(1, outcome=AnswerOutcome.ACCEPTED, version=2)])
    assert conditions.check().detail.endswith("(found 0, need 50)")
    write(49)
    assert conditions.check().detail.endswith("(found 49, need 50)")
    write(50)
    assert conditions.check() == Readiness()
    path.write_bytes(b"PK\x03\x04 half")
    assert "cannot be read" in conditions.check().detail


@pytest.mark.long
def test_unreadable_file_is_reported_until_it_changes_or_a_retry_is_due(board, monkeypatch):
    table = board.root / "data.csv"
    table.write_bytes(b"PK\x03\x04 half")
    conditions = board.conditions(DataConfig(path=table), new_examples=1)
    found = conditions.check()
    assert (found.missing, str(table) in found.detail) == ("data_unreadable", True)
    assert conditions.settle([]) == found
    table.write_text("a,label\n1,2\n")
    with monkeypatch.context() as broken:
        broken.setattr(sys, "executable", str(board.root / "missing"))
        assert "cannot start a process" in conditions.check().detail
    assert "cannot start a process" in conditions.check().detail
    board.now += 600_000
    assert conditions.check() == Readiness()


def test_copies_are_counted_across_blocks():
    previous = np.repeat(np.arange(3, dtype=np.uint32), 50_000)
    current = np.repeat(np.array([2, 1, 7], np.uint32), [50_004, 49_000, 30])
    assert count_new(current, previous) == 34


@pytest.mark.long
def test_decline_that_quotes_an_undecodable_file_name_is_sent(site, caplog):
    # A parallel worker cannot report a log that holds this name.
    caplog.set_level(logging.CRITICAL)

    def decline(*_):
        raise TrainingDeclinedError(DeclineReason.TRAINING_FAILED, os.fsdecode(b"caf\xe9.png is corrupt"))

    site.thread(trainer=SimpleNamespace(prepare=lambda _: "", train=decline))
    site.publish_model()
    site.next_plan()
    site.gateway.wait(lambda: site.gateway.declines)
    assert site.gateway.declines[0][1].detail == "caf\\udce9.png is corrupt"


@pytest.mark.long
def test_device_with_an_unreadable_file_reports_it_and_installs_the_model(site):
    (site.directory / "data.csv").write_text("A" * 200_000 + "\n1\n")
    site.thread(text='[data]\npath = "data.csv"\n[ready]\nnew_examples = 5')
    site.publish_model()
    site.wait_status(lambda status: status["model_version"] == 1)
    site.gateway.wait(lambda: site.gateway.presence["d-1"].problem.startswith("data_"))
