"""Two tasks of one device on the same topics."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import Embedded, FleetPki
from fleetfed_testing.plant import Pump
from fleetfed_testing.pumps import START
from fleetfed_testing.waiting import wait_until

from fleetfed.device import config
from fleetfed.device.sensors import sharing
from fleetfed.device.sensors.collector import Collector
from fleetfed.device.sensors.supervisor import SensorProcess, Setup
from fleetfed.shared.data.readings.recording import ALARM_LABEL, OPEN_END_UNIX_SECONDS, Stretch
from fleetfed.shared.data.readings.store import Changes, ReadingStore, list_machines, read_recording
from fleetfed.shared.mqtt.message import Message

UNITS = {"flow": ""}
SECOND = "[tasks.faults]\n"


def table(topic: str = "+/sensors", *, task: str = "", results: str = "", port: int = 1) -> str:
    return f"""
        [{f"tasks.{task}." if task else ""}data.sensors]
        broker = {{ host = "127.0.0.1", port = {port} }}
        channels.flow = {{ topic = "{topic}" }}
        results = "{results}"
    """


def setups(directory: Path, text: str) -> list[Setup]:
    (directory / "device.toml").write_text(text)
    device = config.load(directory / "device.toml", for_data=True)
    found = []
    for name, task in device.joined().items():
        task.state.mkdir(parents=True, exist_ok=True)
        if task.data.listens:
            found.append(Setup.for_task(task.data, task.state, device="d", task=name).with_other_tasks(device))
    return found


@contextmanager
def running(setup: Setup) -> Iterator[Collector]:
    sharing.inherit_readings(setup.store, setup.same_readings)
    relay = sharing.LabelRelay(setup.store, setup.same_machines, setup.abandoned)
    with closing(ReadingStore(setup.store, UNITS, max_bytes=setup.max_bytes)) as store:
        collector = Collector(setup.sensors, store, "+/label", START, relay)
        yield collector
        collector.save_if_due(START)
        collector.save(START)


def send(collector: Collector, kind: str, **content: Any) -> None:
    collector.on_message(Message(f"pump/{kind}", json.dumps(content).encode(), False, 0), START)


def labels(setup: Setup) -> list[str]:
    return [each.label for each in read_recording(setup.store, "pump", UNITS).stretches]


@pytest.fixture
def tasks(tmp_path: Path) -> list[Setup]:
    found = setups(tmp_path, table() + SECOND)
    for setup in found:
        with running(setup) as collector:
            send(collector, "sensors", flow=1)
    return found


@pytest.mark.parametrize(
    ("text", "prefixes"),
    [
        (table() + SECOND, ["fleetfed/d", "fleetfed/d.faults"]),
        (table(results="box/") + SECOND, ["box", "box.faults"]),
        (table(results="box") + table(task="b", results="box"), ["box", "box.b"]),
        (table(task="a", results="box") + table(task="b", results="names"), ["box", "names"]),
    ],
    ids=["default", "inherited", "repeated", "different"],
)
def test_two_tasks_on_the_same_topics_share_labels_but_not_results(tmp_path: Path, text: str, prefixes) -> None:
    first, second = setups(tmp_path, text)
    assert [first.topics.prefix, second.topics.prefix] == prefixes
    assert (first.same_machines, second.same_machines) == ((second.store,), (first.store,))


@pytest.mark.parametrize("source", ['data.path = "frames.npz"', 'trainer = "own:make"'])
def test_a_task_with_another_source_gets_no_topics(tmp_path: Path, source: str) -> None:
    assert len(setups(tmp_path, table() + SECOND + source)) == 1


@pytest.mark.parametrize(
    ("first", "second", "shared"),
    [("pump", "pump", (1, 1)), ("pump", "room", (0, 0)), ("pump", "+", (0, 0)), ("+/flow", "+/noise", (1, 0))],
)
def test_labels_need_the_same_machine_and_a_copy_the_same_channels(tmp_path: Path, first, second, shared) -> None:
    setup, _ = setups(tmp_path, table(first) + table(second, task="b"))
    assert (len(setup.same_machines), len(setup.same_readings)) == shared


def test_a_task_that_was_down_gets_all_labels_once_and_in_order(tasks: list[Setup]) -> None:
    for index, label in ((0, "a"), (0, "b"), (1, "c"), (0, "d")):
        with running(tasks[index]) as collector:
            send(collector, "label", label=label, since=START, before=START + 1)
    assert list(map(labels, tasks)) == [list("abcd"), list("abc")]


def test_forget_erases_the_machine_from_a_task_that_was_down(tasks: list[Setup], tmp_path: Path) -> None:
    with running(tasks[0]) as collector:
        send(collector, "label", label="forget")
    with running(tasks[1]):
        pass
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"pump" in path.read_bytes()]


def test_forget_warns_of_a_task_that_the_device_has_left(tasks: list[Setup], tmp_path: Path, caplog) -> None:
    with running(*setups(tmp_path, table())) as collector:
        send(collector, "label", label="forget")
    assert f"Delete {tasks[1].store}" in caplog.text


def test_a_label_that_finds_a_full_inbox_is_counted_and_applies_to_its_own_task(tasks, monkeypatch) -> None:
    monkeypatch.setattr(sharing, "MAX_INBOX_LABELS", 1)
    with running(tasks[0]) as collector:
        for label in "ab":
            send(collector, "label", label=label, since=START, before=START + 1)
    assert ([cause for _, cause in collector.skipped], labels(tasks[0])) == (["not_stored"], ["a", "b"])


def test_a_corrupt_label_does_not_block_the_next(tasks: list[Setup], tmp_path: Path, caplog) -> None:
    with running(tasks[0]) as collector:
        for label in "ab":
            send(collector, "label", label=label, since=START, before=START + 1)
    min(tmp_path.rglob("*.json")).write_text("junk")
    with running(tasks[1]):
        pass
    assert (labels(tasks[1]), "is corrupt" in caplog.text) == (["b"], True)


def test_a_task_that_is_added_later_starts_with_readings_and_labels_but_no_open_alarm(tmp_path: Path) -> None:
    with running(*setups(tmp_path, table())) as collector:
        send(collector, "sensors", flow=7)
        send(collector, "label", label="valve", since=START, before=START + 1)
    first, added = setups(tmp_path, table() + SECOND)
    with closing(ReadingStore(first.store, UNITS, max_bytes=first.max_bytes)) as store:
        store.write({"pump": Changes(stretches=[Stretch(START, OPEN_END_UNIX_SECONDS, ALARM_LABEL)], state=b"alarm")})
        with running(added) as collector:
            assert not collector.machines["pump"].monitor.has_alarm
    assert read_recording(added.store, "pump", UNITS).readings["flow"].tolist() == [(START, 7)]
    assert (labels(added), added.store.stat().st_mode & 0o077) == (["valve"], 0)


@pytest.mark.slow
def test_one_message_on_a_real_broker_reaches_both_sensor_processes(tmp_path: Path, fleet_pki: FleetPki) -> None:
    broker = Embedded(tmp_path / "local", fleet_pki, tls=False)
    tasks = setups(tmp_path, table(port=broker.port) + SECOND)
    with ExitStack() as stack:
        stack.callback(broker.stop)
        pump = stack.enter_context(closing(Pump(broker.port, 0.1)))
        for setup in tasks:
            stack.enter_context(closing(SensorProcess(setup, lambda _: None))).start()
        wait_until(lambda: pump.latest("d", "status") and pump.latest("d.faults", "status"))
        wait_until(lambda: all(list_machines(each.store) for each in tasks))
        pump.client.publish("fleetfed/d/pump/label", json.dumps({"label": "valve", "since": time.time() - 5}))
        wait_until(lambda: list(map(labels, tasks)) == [["valve"], ["valve"]])
        pump.client.publish("fleetfed/d.faults/pump/label", '{"label": "forget"}')
        wait_until(lambda: list(map(labels, tasks)) == [[], []])


def test_forget_passes_an_inbox_that_labels_have_filled(tasks, monkeypatch) -> None:
    monkeypatch.setattr(sharing, "MAX_INBOX_LABELS", 1)
    with running(tasks[0]) as collector:
        send(collector, "label", label="a", since=START, before=START + 1)
        send(collector, "label", label="forget")
    with running(tasks[1]):
        pass
    assert list_machines(tasks[1].store) == []


def test_tasks_on_different_brokers_share_no_labels(tmp_path: Path) -> None:
    assert setups(tmp_path, table() + table(task="b", port=2))[0].same_machines == ()
