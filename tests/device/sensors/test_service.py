"""A real device and its sensor process, between two real brokers."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from fleetfed_testing.brokers import Embedded, FleetPki, Mosquitto, free_port
from fleetfed_testing.device_site import Site, digest, end
from fleetfed_testing.plant import Pump
from fleetfed_testing.pumps import model, scaled
from fleetfed_testing.small_models import manifest_of
from fleetfed_testing.waiting import wait_until

from fleetfed.device import config as device_config
from fleetfed.device.sensors.listen import listen_to_sensors
from fleetfed.device.serving import updater
from fleetfed.shared.data.sensor_config import ChannelSource, SensorBroker, SensorConfig
from fleetfed.shared.errors import ConfigError

PERIOD = 0.1
SETTINGS = """
[data.sensors]
broker = {{ host = "127.0.0.1", port = {} }}
channels.flow = {{ topic = "pump/sensors", time = "time", unit = "l/min" }}
channels.current = {{ topic = "pump/sensors", field = "motor.current", time = "time", unit = "A" }}
"""


@pytest.fixture
def local(tmp_path: Path, fleet_pki: FleetPki) -> Iterator[Embedded]:
    broker = Embedded(tmp_path / "local", fleet_pki, tls=False)
    yield broker
    broker.stop()


@pytest.mark.slow
@pytest.mark.smoke
def test_results_follow_releases_and_outlast_both_brokers(
    site: Site, local: Embedded, monkeypatch: pytest.MonkeyPatch
) -> None:
    def release(version: int) -> None:
        # Each version reproduces more of its input, so the device does not hold it back.
        built = scaled(model("detector", PERIOD), 0.1 * version)
        site.gateway.publish_model(*manifest_of(built.data, built.card, version=version, sha256=digest(built.data)))
        wait_until(lambda: pump.latest("d-1").get("version") == version)

    monkeypatch.setattr(updater, "FIRST_RELEASE_RECHECK_DELAY_MS", 200)
    with closing(Pump(local.port, PERIOD)) as pump:
        stop = site.thread(text=SETTINGS.format(local.port))
        wait_until(lambda: pump.latest("d-1").get("state") == "learning")
        release(1)
        pump.publish_history()
        wait_until(lambda: pump.latest("d-1").get("state") == "ok")
        pump.received.clear()
        release(2)
        assert "learning" not in {each["state"] for each in pump.received["fleetfed/d-1/result"]}

        site.broker.stop()
        local.restart()
        pump.flow = 90
        wait_until(lambda: (pump.latest("d-1").get("score") or 0) > 5 and pump.latest("d-1")["alarm"])
        assert (pump.latest("d-1")["channel"], pump.latest("d-1", "status")["online"]) == ("flow", True)
        site.broker.start()
        stop()
        wait_until(lambda: not pump.latest("d-1", "status")["online"])


@pytest.mark.slow
def test_results_outlast_a_corrupt_key_and_the_device_resumes_after_the_repair(site: Site, local: Embedded) -> None:
    built = model("forecaster", PERIOD)
    site.gateway.publish_model(*manifest_of(built.data, built.card, version=1, sha256=digest(built.data)))
    with closing(Pump(local.port, PERIOD)) as pump:
        process = site.process(SETTINGS.format(local.port))
        wait_until(lambda: "forecast" in pump.latest("d-1"))
        end(process, signal.SIGTERM)
        wait_until(lambda: not pump.latest("d-1", "status")["online"])
        pump.received.clear()
        path = site.settings(SETTINGS.format(local.port))
        key = device_config.load(path).identity / "signing.key"
        intact = key.read_bytes()
        key.write_bytes(intact[:5])
        command = [sys.executable, "-m", "fleetfed.device", "run", "--config", str(path)]
        process = subprocess.Popen(command, stderr=subprocess.PIPE)
        try:
            wait_until(lambda: "forecast" in pump.latest("d-1") and "signing.key" in site.status["not_ready_reason"])
            key.write_bytes(intact)
            wait_until(lambda: not site.status["not_ready_reason"])
            assert all(status["online"] for status in pump.received["fleetfed/d-1/status"])
        finally:
            end(process, signal.SIGTERM)


def test_check_shows_what_each_channel_receives_or_why_it_gets_nothing(local: Embedded) -> None:
    sources = {"flow": "pump/sensors", "current": "pump/sensors", "level": "tank"}
    channels = {name: ChannelSource(topic=topic, time="time") for name, topic in sources.items()}
    config = SensorConfig(broker=SensorBroker(host="127.0.0.1", port=local.port), channels=channels)
    lines: list[str] = []
    with closing(Pump(local.port, 0.02)), pytest.raises(ConfigError, match="no message for current was usable"):
        lines.extend(listen_to_sensors(config, None, 1.5))
    for expected in ("latest: ", 'skipped as no_field, such as \'{"time"', "No message arrived"):
        assert sum(expected in line for line in lines) == 1, lines


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_the_sensors_broker_may_need_tls_and_a_password(tmp_path: Path, fleet_pki: FleetPki) -> None:
    subprocess.run(["mosquitto_passwd", "-c", "-b", tmp_path / "users", "plant", "secret"], check=True)
    server, port, password = fleet_pki.server(), free_port(), tmp_path / "password"
    extra = f"password_file {tmp_path}/users\nlistener {port} 127.0.0.1\ncertfile {server.cert}\nkeyfile {server.key}"
    running = Mosquitto(tmp_path / "local", fleet_pki, tls=False, extra=extra)

    def connect(secret: str, ca: Path | None) -> None:
        password.write_text(secret)
        broker = SensorBroker(host="localhost", port=port, tls=True, ca=ca, username="plant", password_file=password)
        list(listen_to_sensors(SensorConfig(broker=broker, channels={"a": ChannelSource(topic="a")}), None, 0.01))

    try:
        connect("secret", fleet_pki.client("d-1").ca)
        with pytest.raises(ConfigError, match=r"check data\.sensors\.broker\.username"):
            connect("wrong", fleet_pki.client("d-1").ca)
        with pytest.raises(ConfigError, match="certificate verify failed"):
            connect("secret", None)
    finally:
        running.stop()


@pytest.mark.long_cases
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("limit", ["retain_available false", "max_qos 0"])
def test_check_names_a_broker_that_refuses_the_will(tmp_path: Path, fleet_pki: FleetPki, limit: str) -> None:
    running = Mosquitto(tmp_path / "local", fleet_pki, tls=False, extra=limit)
    broker = SensorBroker(host="127.0.0.1", port=running.port)
    try:
        with pytest.raises(ConfigError, match=f"{running.port} refuses a connection with a retained will"):
            list(listen_to_sensors(SensorConfig(broker=broker, channels={"a": ChannelSource(topic="a")}), None, 0.01))
    finally:
        running.stop()


def test_check_leaves_nothing_retained(local: Embedded) -> None:
    broker = SensorBroker(host="127.0.0.1", port=local.port)
    config = SensorConfig(broker=broker, results="box", channels={"a": ChannelSource(topic="box/+")})
    for _ in range(2):
        heard, probed = list(listen_to_sensors(config, None, 0.1))[-2:]
        assert "No message arrived" in heard
        assert "accepts wills" in probed
