from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import Endpoint, is_loopback
from fleetfed.shared.mqtt.tls import TlsFiles


def test_endpoint_defaults_to_the_tls_files_of_the_identity() -> None:
    table = {"host": "broker.example", "key": "/etc/keys/d-1.key"}
    endpoint = config.build(Endpoint, table, where="device.toml", base=Path("/etc/fleetfed"))
    connection = endpoint.connection(client_id="d-1", identity=Path("/identity"), receive_maximum=7)
    tls = Path("/identity/tls")
    assert connection.tls == TlsFiles(tls / "ca.pem", tls / "cert.pem", Path("/etc/keys/d-1.key"))
    assert (connection.client_id, connection.port, connection.receive_maximum) == ("d-1", 8883, 7)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"host": "localhost", "hots": 1}, "hots"),
        ({}, "host"),
        ({"host": "localhost", "port": 70000}, "port"),
        ({"host": "localhost", "keepalive": 0}, "keepalive"),
        ({"host": "localhost", "keepalive": True}, "keepalive"),
        ({"host": "broker.example", "tls": False}, "tls = false"),
        ({"host": "10.0.0.1", "tls": False}, "tls = false"),
        ({"host": "broker..example"}, "not a valid hostname"),
        ({"host": "broker.example", "others": [".example"]}, "not a valid hostname"),
    ],
)
def test_invalid_endpoint_setting_is_rejected_with_its_key(table: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        config.build(Endpoint, table, where="gateway.toml")


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("localhost", True), ("127.0.0.1", True), ("::1", True), ("127.8.8.8", True), ("0.0.0.0", False), ("a.b", False)],
)
def test_is_loopback_recognizes_only_loopback_hosts(host: str, loopback: bool) -> None:
    assert is_loopback(host) is loopback


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"others": ("mqtts://u:secret@broker",)}, "not URLs"),
        ({"host": "u:secret@broker"}, "not URLs"),
        ({"proxy": "ftp://u:secret@proxy:21"}, "`proxy` is invalid"),
        ({"proxy": "http://u:secret@proxy"}, "`proxy` is invalid"),
        ({"proxy": "http://u:secret/x@proxy:1"}, "`proxy` is invalid"),
        ({"proxy": "http://proxy:1", "tls": False}, "proxy needs tls"),
        ({"proxy": "http://proxy:1", "proxy_password_file": Path("p")}, "USER@"),
        ({"websocket": "mqtt"}, "URL path"),
        ({"websocket": "/mqtt\r\nHost: x"}, "URL path"),
        ({"websocket": "/mqtt", "tls": False}, "websocket needs tls"),
        ({"alpn": "é"}, "ASCII"),
        ({"alpn": "mqtt", "tls": False}, "need tls"),
        ({"system_ca": True, "ca": Path("ca.pem")}, "mutually exclusive"),
        ({"client_certificate": False, "key": Path("key.pem")}, "client_certificate"),
        ({"password_file": Path("p")}, "needs a username"),
        ({"topic_prefix": "a/#"}, "topic_prefix"),
        ({"topic_prefix": "$SYS"}, "topic_prefix"),
        ({"client_id_prefix": "a b"}, "client_id_prefix"),
        ({"client_id_prefix": "acme/"}, "Mosquitto denies"),
    ],
)
def test_invalid_network_settings_are_rejected_without_leaking_secrets(settings: dict, text: str) -> None:
    settings = {"host": "localhost", **settings}
    with pytest.raises(ConfigError, match=text) as raised:
        Endpoint(**settings)
    assert "secret" not in str(raised.value)
