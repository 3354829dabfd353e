from __future__ import annotations

import os
from pathlib import Path

import pytest
from fleetfed_testing.mosquitto import MosquittoProcess

from fleetfed.broker import mosquitto
from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.mosquitto import probe_version, render_config
from fleetfed.shared.errors import ConfigError
from tests.broker.certificates import Authority
from tests.broker.rawclient import RawClient


def test_mosquitto_2_1_uses_the_acl_plugin_when_installed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    config = BrokerConfig(port=1883, acl_file=tmp_path / "acl")
    plugin = Path("/usr/lib/mosquitto_acl_file.so")
    monkeypatch.setattr(mosquitto, "find_acl_plugin", lambda: plugin)
    assert f"acl_file {tmp_path}/acl" in render_config(config, version=(2, 0, 22)).splitlines()
    new = render_config(config, version=(2, 1, 0)).splitlines()
    assert f"global_plugin {plugin}" in new
    assert f"plugin_opt_acl_file {tmp_path}/acl" in new
    assert not any(line.startswith(("acl_file", "per_listener_settings")) for line in new)
    monkeypatch.setattr(mosquitto, "find_acl_plugin", lambda: None)
    assert f"acl_file {tmp_path}/acl" in render_config(config, version=(2, 1, 0)).splitlines()


def test_acl_plugin_is_found_relative_to_the_mosquitto_binary(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(mosquitto, "find_mosquitto", lambda: str(tmp_path / "sbin" / "mosquitto"))
    plugin = tmp_path / "lib" / "x86_64-linux-gnu" / "mosquitto" / "mosquitto_acl_file.so"
    plugin.parent.mkdir(parents=True)
    plugin.touch()
    assert mosquitto.find_acl_plugin() == plugin


def test_rendered_broker_stores_nothing_on_disk() -> None:
    assert "persistence false" in render_config(BrokerConfig(port=1)).splitlines()


def test_missing_mosquitto_error_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mosquitto, "find_mosquitto", lambda: None)
    with pytest.raises(ConfigError, match="install the `mosquitto` package"):
        probe_version()


@pytest.mark.needs("mosquitto")
def test_probe_returns_the_installed_mosquitto_version() -> None:
    assert probe_version() >= (2, 0, 0)


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_mosquitto_process_starts_restarts_on_the_same_port_and_stops(authority: Authority) -> None:
    broker = MosquittoProcess(BrokerConfig(tls=authority.server_files()))
    await broker.start()
    port, pid = broker.port, broker.pid
    assert pid is not None
    client = await RawClient.connect(port, "a", tls=authority.client_context("a"))
    await broker.kill()
    await client.closed()
    client.abort()
    assert broker.pid is None
    await broker.start()
    assert broker.port == port
    client = await RawClient.connect(port, "a", tls=authority.client_context("a"))
    await client.disconnect()
    await broker.stop()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


@pytest.mark.needs("mosquitto")
async def test_startup_failure_error_includes_the_mosquitto_log(tmp_path: Path) -> None:
    acl = tmp_path / "acl"
    acl.write_text("nonsense\n")
    broker = MosquittoProcess(BrokerConfig(acl_file=acl), tmp_path)
    with pytest.raises(ConfigError, match="Invalid line in acl_file"):
        await broker.start()
    await broker.stop()
