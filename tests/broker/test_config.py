from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.broker.config import BrokerConfig, BrokerLimits, load_config
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles


def write(directory: Path, text: str) -> Path:
    path = directory / "broker.toml"
    path.write_text(text)
    return path


def test_documented_example_config_loads(tmp_path: Path) -> None:
    import fleetfed.broker.config as module

    assert module.__doc__ is not None
    example = "\n".join(line[4:] for line in module.__doc__.splitlines() if line.startswith("    ") or not line)
    assert load_config(write(tmp_path, example)) == BrokerConfig(
        host="",
        port=8883,
        tls=TlsFiles(tmp_path / "ca.pem", tmp_path / "broker.pem", tmp_path / "broker.key", tmp_path / "crl.pem"),
        acl_file=tmp_path / "acl",
        limits=BrokerLimits(max_connections=2000),
    )


def test_empty_config_file_yields_the_defaults(tmp_path: Path) -> None:
    assert load_config(write(tmp_path, "")) == BrokerConfig()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("prot = 1", "prot: no such setting"),
        ("port = '1883'", "port: expected int, found str"),
        ("port = true", "port: expected int, found bool"),
        ("port = 70000", "0 to 65535"),
        ("host = 7", "host: expected str, found int"),
        ("tls = 1", "tls: expected a table"),
        ("[tls]\nca = 'a'\ncert = 'b'", "tls.key: this value is missing"),
        ("[tls]\nca = 'a'\ncert = 'b'\nkey = 'c'\npassword = 'd'", "tls.password: no such setting"),
        ("[limits]\nmax_packets = 1", "limits.max_packets: no such setting"),
        ("[limits]\nmax_connections = 0", "must be positive"),
        ("[limits]\nmax_packet = 10", "1024 bytes"),
        ("host = '0.0.0.0'", r"\[tls\] is required"),
        ("host = 'broker.example'", r"\[tls\] is required"),
        ("port =", "broker.toml"),
    ],
)
def test_invalid_setting_error_includes_the_config_file_name(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        load_config(write(tmp_path, text))
    assert "broker.toml" in str(caught.value)


def test_missing_config_file_error_includes_the_file_name(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="none"):
        load_config(tmp_path / "none")
