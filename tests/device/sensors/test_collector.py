"""Messages become stored readings, releases and results, with a real store and runtime on a virtual clock."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.asyncapi import documented
from fleetfed_testing.device_site import digest
from fleetfed_testing.pumps import START, WINDOW, autoencoder, model, rows, windows_of
from fleetfed_testing.small_models import decision_for

from fleetfed.device import CurrentModel
from fleetfed.device.config import DeviceConfig, DeviceEndpoint, ReleaseConfig
from fleetfed.device.sensors import buffer, messages
from fleetfed.device.sensors.collector import Collector
from fleetfed.device.sensors.link import SensorLink
from fleetfed.device.sensors.service import SensorService
from fleetfed.device.sensors.supervisor import Setup
from fleetfed.device.serving.release import Releases
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.models.builder import BuiltModel
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings import examples
from fleetfed.shared.data.readings.recording import READING_DTYPE, Recording
from fleetfed.shared.data.readings.store import Changes, ReadingStore
from fleetfed.shared.data.readings.windows import Grid
from fleetfed.shared.data.sensor_config import ChannelSource, SensorBroker, SensorConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.message import Message

UNITS = {"flow": "l/min", "current": "A"}
SENSORS = SensorConfig(
    broker=SensorBroker(host="none"),
    channels={name: ChannelSource(topic="plant/+", time="time", unit=unit) for name, unit in UNITS.items()},
)
FAULT = np.array([0.9, 1])


class Device:
    def __init__(self, directory: Path) -> None:
        data = DataConfig(sensors=SENSORS)
        self.config = DeviceConfig(identity=directory, state=directory, broker=DeviceEndpoint(host="none"), data=data)
        trainer = TfliteTrainer(self.config)
        self.releases = Releases(ReleaseConfig(tolerance=100), directory / "release", trainer, lambda _: None)
        self.current = CurrentModel(directory / "release")
        self.now, self.version, self.path = START, 0, directory / "readings.db"
        self.series: Any = model().card.series
        self.start()

    def start(self, most_bytes: int = 1 << 26) -> None:
        self.store = ReadingStore(self.path, UNITS, max_bytes=most_bytes)
        self.collector = Collector(SENSORS, self.store, "out/+/label", self.now)
        self.collector.set_windows([(self.series, WINDOW)], self.now)

    def restart(self, **changes: Any) -> None:
        self.collector.save(self.now)
        self.store.close()
        self.start(**changes)

    def outlast_retention(self) -> None:
        """Stay off for longer than readings are kept, and then on until the next pass believes the clock."""
        self.now += 29 * 86_400
        self.collector.save_if_due(self.now)
        self.now += 3600

    def send(self, topic: str, **content: Any) -> None:
        self.collector.on_message(Message(topic, json.dumps(content).encode(), False, 0), self.now)

    def run(self, values: Any, name: str = "p1") -> Any:
        """Publish a row in each period, and return the last result."""
        for flow, current in values.tolist():
            self.now += round(self.series.period)
            self.send(f"plant/{name}", time=self.now, flow=flow, current=current)
            machine = self.collector.machines[name]
            row, size = round(self.now / self.series.period), WINDOW + self.series.day_rows
            window = self.collector.window(name, row, self.series, size, self.now)
            loaded = self.current.latest() if self.version else None
            result = machine.monitor.result(self.now, window, self.series, loaded)
        return documented("sensorResult", messages.encode(result))

    def release(self, built: BuiltModel) -> None:
        self.collector.save(self.now)
        self.version, self.series = self.version + 1, built.card.series
        held = HeldModel(version=self.version, sha256=digest(built.data), card=bytes(16))
        path = built.save(self.config.state)
        self.releases.release(held, built.card, path, bool, decision=decision_for(held))

    def calibrate(self) -> None:
        self.collector.save(self.now)
        self.releases.recalibrate(bool)

    def examples(self, kind: str = "detector") -> dataset.Dataset:
        self.collector.save(self.now)
        return dataset.load(self.config.data, model(kind, self.series.period).card)


@pytest.fixture
def device(tmp_path: Path) -> Iterator[Device]:
    made = Device(tmp_path)
    yield made
    made.store.close()


@pytest.fixture
def watching(device: Device) -> Device:
    assert device.run(rows(250))["state"] == "learning"
    device.release(autoencoder())
    return device


@pytest.mark.long
def test_a_score_is_the_models_output_for_the_window_that_trains(watching: Device) -> None:
    watching.release(model())
    (own,) = watching.examples().statistics
    result = watching.run(rows(3, seed=1))
    found = watching.current.anomaly(watching.examples().x[-1], machine="p1")
    assert (result["score"], result["alarm"]) == (found.error / found.threshold, False)
    assert watching.current.about["machines"]["p1"]["anomaly"]["std"] == own.std.tolist()


@pytest.mark.long
def test_an_untrained_forecaster_needs_no_history_and_repeats_the_last_value(device: Device) -> None:
    values = rows(WINDOW)
    device.release(model("forecaster"))
    result = device.run(values)
    assert list(result["forecast"].values()) == values[-1].tolist()
    assert result["forecast_time"] == messages.iso_time(device.now + 2)


def test_a_forecaster_sees_history_that_is_published_late(device: Device) -> None:
    def yesterday() -> Any:
        return device.collector.window("p1", device.now, device.series, 6 + WINDOW, device.now)[0].tolist()

    device.release(model("forecaster"))
    device.run(rows(WINDOW))
    assert yesterday() == rows(WINDOW)[-1].tolist()
    device.send("plant/p1", time=device.now - 86_400, flow=7, current=3)
    assert yesterday() == [7, 3]
    device.restart()
    assert yesterday() == [7, 3]


@pytest.mark.long
def test_a_machine_without_labels_gets_classes_once_it_has_statistics(device: Device) -> None:
    device.release(model("classifier"))
    assert device.run(rows(210))["state"] == "learning"
    device.calibrate()
    values = rows(WINDOW)
    assert device.run(values)["label"] == device.current.classify(values, machine="p1")


@pytest.mark.parametrize("bad", [np.nan, np.inf, -127])
def test_an_application_gets_no_class_for_a_dead_sensor(device: Device, bad: float) -> None:
    device.release(model("classifier"))
    values = rows(WINDOW)
    values[3, 0] = bad
    for method in (device.current.classify, device.current.predict):
        with pytest.raises(ConfigError, match="check the sensor"):
            method(values)


@pytest.mark.long
def test_a_new_machine_is_learning_until_it_has_statistics_of_its_own(watching: Device) -> None:
    for count, state in ((150, "learning"), (80, "ok")):
        watching.run(rows(count, size=20, seed=count), "p2")
        watching.calibrate()
        assert watching.run(rows(1, size=20), "p2")["state"] == state
    assert watching.run(rows(WINDOW, size=20) * FAULT, "p2")["alarm"]
    assert not watching.run(rows(WINDOW))["alarm"]


@pytest.mark.long
def test_an_alarm_outlasts_releases_and_restarts_until_it_is_declared_normal(watching: Device) -> None:
    began = watching.now
    assert watching.run(rows(100, seed=1) * FAULT)["channel"] == "flow"
    watching.restart()
    watching.release(model())
    assert watching.examples().x[..., 0].min() > 95
    result = watching.run(rows(1, seed=2) * FAULT)
    assert (result["state"], result["alarm"], result["version"]) == ("ok", True, 2)
    watching.send("out/p1/label", label="normal", since=began)
    watching.calibrate()
    assert not watching.run(rows(1, seed=3) * FAULT)["alarm"]


@pytest.fixture
def hourly(device: Device) -> Device:
    """Return a device with a release, and with four weeks of a row an hour."""
    built = model("detector", 3600)
    device.now -= device.now % 3600
    device.series = built.card.series
    device.restart()
    device.run(rows(24 * 28))
    device.release(built)
    return device


def test_detector_that_is_released_before_any_reading_scores_once_it_has_enough(device: Device) -> None:
    device.release(model())
    assert device.run(rows(250))["state"] == "learning"
    device.calibrate()
    result = device.run(rows(WINDOW, seed=1) * FAULT)
    assert (result["alarm"], result["short_history"], result["version"]) == (True, True, 1)


@pytest.mark.long
def test_calibration_is_requested_as_soon_as_a_machine_has_enough_windows(device: Device) -> None:
    device.release(model())
    requested = []
    for count in (100, 99 + WINDOW - 1, 2, 300):
        device.run(rows(count, seed=count))
        device.collector.save_if_due(device.now)
        requested.append(device.collector.has_news)
        device.collector.has_news = False
        if len(requested) == 3:
            device.releases.recalibrate(bool)
    assert requested == [True, False, True, False]
    assert device.run(rows(1))["state"] == "ok"


@pytest.mark.long
def test_minutes_of_readings_that_are_days_apart_are_a_short_history(device: Device) -> None:
    assert device.run(rows(150))["short_history"]
    device.now += 3 * 86_400
    device.run(rows(150, seed=1))
    device.release(model())
    result = device.run(rows(1))
    assert (result["state"], result["short_history"]) == ("ok", True)


@pytest.mark.long
def test_history_of_weeks_is_not_marked_as_short(hourly: Device) -> None:
    result = hourly.run(rows(1))
    assert (result["state"], result["short_history"]) == ("ok", False)


def run_days(device: Device, count: int, factors: Any) -> list[Any]:
    """Return each day's last result. The device checks its calibration every day, and gets no release."""
    results = []
    for day in range(count):
        for row in rows(24, seed=day) * factors:
            result = device.run(row[None])
            device.collector.save_if_due(device.now)
        results.append(result)
        device.calibrate()
    return results


@pytest.mark.long
def test_seasonal_alarm_ends_without_a_release_and_is_logged_as_learned(hourly: Device, caplog) -> None:
    assert [result["alarm"] for result in run_days(hourly, 15, FAULT)] == [True] * 14 + [False]
    assert caplog.text.count("learned as normal") == 1
    assert hourly.run(rows(WINDOW) * FAULT * [1, 1.1])["alarm"]


@pytest.mark.long
def test_labeled_fault_is_never_learned(hourly: Device) -> None:
    began = hourly.now
    run_days(hourly, 15, FAULT)
    hourly.send("out/p1/label", label="valve", since=began, before=hourly.now + 1)
    hourly.calibrate()
    assert hourly.run(rows(WINDOW) * FAULT)["alarm"]
    assert hourly.examples().x[..., 0].min() > 95


@pytest.mark.long
def test_dead_sensor_leaves_the_other_channel_calibrated_and_is_scored_after_its_repair(hourly: Device) -> None:
    assert not any(result["alarm"] for result in run_days(hourly, 1, [np.nan, 1]))
    first, *_, last = run_days(hourly, 15, [np.nan, 1.1])
    assert (first["alarm"], first["channel"], last["alarm"], last["channels"]) == (True, "current", False, ["flow"])
    assert hourly.current.latest().about["machines"]["p1"]["dead"] == ["flow"]
    assert hourly.run(rows(2 * WINDOW))["channels"] == ["flow"]
    run_days(hourly, 2, [1, 1])
    assert hourly.run(rows(WINDOW) * FAULT)["alarm"]


def test_unwritable_store_keeps_scores_and_labels_and_delays_forget_loudly(watching: Device, caplog) -> None:
    watching.run(rows(1), "typo")
    # Opening fails on this directory, even for root.
    obstacle = Path(f"{watching.path}-partial")
    obstacle.mkdir()
    watching.restart()
    assert watching.run(rows(3) * FAULT)["alarm"]
    watching.send("out/p1/label", label="valve", since=watching.now - 3)
    watching.send("out/typo/label", label="forget")
    assert not watching.collector.save(watching.now)
    assert (watching.collector.unerased, "'typo' is not erased" in caplog.text) == ({"typo"}, True)
    obstacle.rmdir()
    watching.collector.save_if_due(watching.now + 60)
    assert (list(watching.store.machines()), watching.store.count_labels("p1")) == (["p1"], 1)


@pytest.mark.long
def test_a_release_renews_the_statistics(watching: Device) -> None:
    watching.run(rows(250, size=100.4, seed=1))
    watching.release(model())
    assert watching.current.latest().about["machines"]["p1"]["anomaly"]["mean"][0] == pytest.approx(100.2, abs=0.15)


@pytest.mark.parametrize(("current", "state"), [(np.nan, "missing"), (85, "missing"), (10, "stuck")])
@pytest.mark.long
def test_a_faulty_sensor_is_named_and_raises_no_alarm(watching: Device, current: float, state: str) -> None:
    values = rows(WINDOW, seed=1)
    values[:, 1] = current
    watching.run(values[:5])
    watching.restart()
    result = watching.run(values[5:])
    assert (result["state"], result["channels"], result["alarm"]) == (state, ["current"], False)
    assert watching.run(rows(WINDOW))["state"] == "ok"


def test_repair_of_a_sensor_that_was_stuck_far_off_raises_no_alarm(watching: Device) -> None:
    result = watching.run(rows(3 * WINDOW) * [0, 1])
    assert (result["state"], result["alarm"]) == ("stuck", False)
    assert not any(watching.run(row[None])["alarm"] for row in rows(2 * WINDOW))


def test_a_label_that_arrives_later_trains_a_classifier(device: Device) -> None:
    device.run(rows(50))
    device.send("out/p1/label", label="worn", since=messages.iso_time(START + 11), before=START + 21)
    found = device.examples("classifier")
    assert (found.x.tolist(), found.y.tolist()) == (windows_of(rows(50)[10:20]).tolist(), [1] * 3)


def test_a_flood_is_bounded_and_costs_no_other_machine(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer, "MAX_BURST_READINGS", 50)
    device.run(rows(5))
    for number in range(100):
        device.send("plant/fast", time=device.now - number / 1000, flow=1, current=1)
        device.send("plant/old", time=device.now - number, flow=1, current=1)
        device.send(f"plant/{number}", time=device.now, flow=1, current=1)
    device.run(rows(95))
    device.collector.save(device.now)
    assert [len(device.store.recent(name, 0)["flow"]) for name in ("fast", "old", "p1")] == [1, 50, 100]
    assert {cause: n for (_, cause), n in device.collector.skipped.items()} == {"flood": 50, "too_many_machines": 71}


def test_old_readings_and_their_machine_are_erased_from_a_private_file(device: Device) -> None:
    device.run(rows(10), "secret-pump")
    device.outlast_retention()
    device.run(rows(10))
    device.collector.save_if_due(device.now)
    assert list(device.collector.machines) == ["p1"]
    for path in device.path.parent.glob("readings.db*"):
        assert (b"secret-pump" in path.read_bytes(), path.stat().st_mode & 0o077) == (False, 0)


def test_a_retired_machines_fault_trains_only_a_classifier_until_it_is_forgotten(device: Device) -> None:
    device.run(np.concatenate([rows(250), rows(20) * FAULT]), "secret-pump")
    device.send("out/secret-pump/label", label="worn", since=START + 251, before=START + 271)
    device.outlast_retention()
    device.run(rows(10))
    device.collector.save_if_due(device.now)
    assert list(device.collector.machines) == ["p1"]
    assert (device.examples("classifier").y.tolist(), len(device.examples())) == ([1] * 13, 3)
    device.send("out/secret-pump/label", label="forget")
    assert not device.collector.skipped
    for path in device.path.parent.glob("readings.db*"):
        assert b"secret-pump" not in path.read_bytes()


@pytest.mark.long
def test_a_fault_trains_even_if_later_rows_fill_the_memory(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(examples, "_MAX_READINGS_FOR_WINDOW_SELECTION", 4 * 200)
    device.run(rows(400))
    device.send("out/p1/label", label="worn", since=START + 51, before=START + 71)
    assert device.examples("classifier").y.tolist() == [1] * 13


def test_forget_without_a_wildcard_erases_the_only_machine_which_then_starts_anew(device: Device) -> None:
    sensors = SensorConfig(broker=SENSORS.broker, channels={"flow": ChannelSource(topic="pump")})
    device.collector = Collector(sensors, device.store, "label", device.now)
    device.send("pump", flow=1)
    device.send("label", label="worn", since=START - 1)
    device.collector.save(device.now)
    device.send("label", label="forget")
    device.send("pump", flow=2)
    device.collector.save(device.now)
    assert (device.store.recent("", 0)["flow"]["value"].tolist(), device.store.count_labels("")) == ([2], 0)


@pytest.mark.long
def test_a_full_store_keeps_the_newest_readings_and_those_of_a_quiet_machine(device: Device) -> None:
    device.run(rows(10), "quiet")
    device.restart(most_bytes=50_000)
    for device.now in range(START, START + 5000):
        device.send("plant/p1", time=device.now, flow=1, current=1)
        device.collector.save_if_due(device.now)
    device.restart()
    times = device.store.recent("p1", 0)["flow"]["time"]
    assert (times[0] > START + 3000, times[-1]) == (True, device.now)
    assert len(device.store.recent("quiet", 0)["flow"]) == 10
    assert device.path.stat().st_size < 80_000


@pytest.mark.long
def test_a_corrupt_store_is_replaced(device: Device, caplog: pytest.LogCaptureFixture) -> None:
    device.store.close()
    device.path.write_bytes(b"junk" * 2000)
    device.start()
    device.run(rows(10))
    assert (len(device.examples()), "are lost" in caplog.text) == (3, True)


@pytest.mark.long
def test_a_clock_that_jumps_erases_nothing_at_once_and_never_an_open_alarm(watching: Device) -> None:
    watching.run(rows(WINDOW) * FAULT)
    watching.run(rows(1), "p2")
    for seconds, machines in ((0, ["p1", "p2"]), (10**7, ["p1", "p2"]), (10**7 + 3600, ["p1"])):
        watching.collector.save_if_due(watching.now + seconds)
        assert list(watching.collector.machines) == machines


@pytest.mark.long
def test_a_sensor_stays_stuck_after_its_last_change_has_expired(watching: Device) -> None:
    watching.outlast_retention()
    values = rows(250, seed=1)
    values[:, 1] = 10
    watching.run(values)
    watching.collector.save_if_due(watching.now)
    watching.release(model())
    assert watching.run(values[:1])["state"] == "stuck"


@pytest.mark.long
def test_a_machine_that_the_owner_forgets_leaves_the_store_and_the_release(watching: Device) -> None:
    watching.run(rows(1), "typo")
    watching.calibrate()
    assert "typo" in watching.current.latest().about["machines"]
    watching.send("out/typo/label", label="forget")
    watching.calibrate()
    assert list(watching.store.machines()) == list(watching.current.latest().about["machines"]) == ["p1"]


@pytest.mark.long
def test_an_unreadable_state_is_reported_and_keeps_its_alarm_until_the_repair(watching: Device, caplog) -> None:
    watching.run(rows(20, seed=1) * FAULT)
    watching.collector.save(watching.now)
    before = len(watching.examples())
    watching.store.write({"p1": Changes(state=b"corrupt")})
    watching.store.close()
    watching.start()
    watching.restart()
    assert caplog.text.count("the stored state of machine 'p1' cannot be read") == 1
    assert watching.collector.machines["p1"].monitor.has_alarm
    assert not watching.run(rows(50))["alarm"]
    assert len(watching.examples()) > before


async def test_a_release_that_does_not_load_is_reported_until_one_does(
    device: Device, monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    def step() -> tuple[Any, str]:
        device.now += 10
        service._step(device.now)
        return json.loads(sent["fleetfed/d/p1/result"]), json.loads(sent["fleetfed/d/status"]).get("problem", "")

    def release_corrupt_file() -> None:
        device.release(model("forecaster"))
        path = (setup.release / "model.tflite").resolve()
        path.unlink()
        path.write_bytes(b"corrupt")

    sent: dict[str, bytes] = {}
    monkeypatch.setattr(SensorLink, "publish", lambda _, topic, payload: sent.update({topic: payload}))
    device.run(rows(WINDOW))
    device.restart()
    setup = Setup.for_task(device.config.data, device.config.state, device="d", task="")
    service = SensorService(setup, device.store, lambda: None)
    result, problem = step()
    assert (result["state"], problem) == ("learning", "")

    release_corrupt_file()
    step()
    result, problem = step()
    assert (result["state"], "does not load" in problem, caplog.text.count("does not load")) == ("failed", True, 1)

    device.release(model("classifier"))
    result, problem = step()
    assert (result["version"], problem) == (2, "")

    release_corrupt_file()
    result, problem = step()
    assert (result["version"], "does not load" in problem) == (2, True)


def test_a_detectors_results_have_the_same_keys_in_every_state(device: Device) -> None:
    results = [device.run(rows(250))]
    device.release(model())
    results += map(device.run, (rows(WINDOW), np.tile(rows(1), (WINDOW, 1)), rows(WINDOW) * [1, np.nan]))
    assert [each["state"] for each in results] == ["learning", "ok", "stuck", "missing"]
    keys = ("time", "state", "version", "channels", "score", "alarm", "channel", "short_history")
    assert {tuple(each) for each in results} == {keys}


@pytest.mark.long
def test_only_the_three_longest_alarms_stay_out_of_training_and_an_open_one_is_among_them(watching: Device) -> None:
    for count, flow in ((30, 1.06), (10, 0.94), (40, 1.12)):
        assert watching.run(rows(count, seed=count) * [flow, 1])["alarm"]
        assert not watching.run(rows(3 * WINDOW))["alarm"]
    assert watching.examples().x[..., 0].min() > 95
    assert watching.run(rows(3) * [1.14, 1])["alarm"]
    flows = watching.examples().x[..., 0]
    assert (flows.min() < 95, flows.max() < 105) == (True, True)


@pytest.mark.parametrize("is_calibrated_between", [False, True])
@pytest.mark.long
def test_a_replaced_machine_learns_anew_after_forget(watching: Device, is_calibrated_between: bool) -> None:
    watching.send("out/p1/label", label="forget")
    if is_calibrated_between:
        watching.calibrate()
        assert watching.current.latest().about["machines"] == {}
    assert watching.run(rows(220, size=50))["state"] == "learning"
    watching.calibrate()
    result = watching.run(rows(WINDOW, size=50))
    assert (result["state"], result["alarm"]) == ("ok", False)


@pytest.mark.parametrize(("label", "stored", "counted"), [("Worn", 1, 0), ("wron", 1, 1), ("forget", 0, 1)])
def test_a_label_that_names_no_class_is_counted(device: Device, label: str, stored: int, counted: int) -> None:
    device.run(rows(1))
    device.collector.classes = ("normal", "worn")
    device.send("out/p1/label", label=label, since=START)
    assert (device.collector.machines["p1"].labels, sum(device.collector.skipped.values())) == (stored, counted)


def test_live_windows_equal_those_of_the_whole_recording_despite_gaps_and_late_readings(tmp_path):
    device, random = Device(tmp_path), np.random.default_rng(1)
    series, sent = device.series, []
    first_row = round(START / series.period)
    for row in range(first_row, first_row + 150):
        device.now = (row + 0.5) * series.period
        if row == first_row + 70:
            device.restart()
        for _ in range(random.integers(3) if row % 50 < 40 else 0):
            sent.append((device.now - random.uniform(0, 3) * series.period, random.uniform(1, 2)))
            device.send("plant/p1", time=sent[-1][0], **dict.fromkeys(UNITS, sent[-1][1]))
        if sent:
            whole = Grid(series, Recording(dict.fromkeys(UNITS, np.array(sent, READING_DTYPE))))
            window = device.collector.window("p1", row, series, WINDOW, device.now)
            np.testing.assert_array_equal(window, whole.windows(np.array([row]), WINDOW)[0])
    assert np.isfinite(window).any()
    device.store.close()
