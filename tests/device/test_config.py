"""The settings in ``device.toml``."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.device import config
from fleetfed.device.config import ReadyConfig, StopAs
from fleetfed.shared.errors import ConfigError


def test_tls_cannot_be_disabled_for_a_remote_broker(tmp_path: Path) -> None:
    path = tmp_path / "device.toml"
    path.write_text('identity = "i"\nstate = "s"\n[broker]\nhost = "broker.example.org"\ntls = false\n')
    with pytest.raises(ConfigError, match="only for a broker on this machine"):
        config.load(path)


def test_settings_have_documented_defaults(tmp_path: Path) -> None:
    path = tmp_path / "device.toml"
    path.write_text('identity = "i"\nstate = "s"\n[broker]\nhost = "broker.example.org"\n')
    settings = config.load(path)
    connection = settings.broker.connection(client_id="d-1", identity=settings.identity)
    assert connection.keepalive == 60
    assert connection.port == 8883
    assert connection.tls is not None
    assert connection.tls.cert == tmp_path / "i" / "tls" / "cert.pem"
    assert settings.run.stop_as is StopAs.SLEEPING
    assert settings.data.holdout == 0.2


def test_example_config_matches_the_defaults(tmp_path: Path) -> None:
    """As they stand, and with every commented default switched on, they mean the same."""
    text = (Path(__file__).parents[2] / "examples" / "device.toml").read_text()
    lines = [line for line in text.splitlines() if not line.startswith("# function")]
    verbose = [
        line[2:] if line.startswith("# ") and " = " in line and not line.startswith("# Every") else line
        for line in lines
    ]
    (tmp_path / "plain.toml").write_text(text)
    (tmp_path / "verbose.toml").write_text("\n".join(verbose))
    plain, full = config.load(tmp_path / "plain.toml"), config.load(tmp_path / "verbose.toml")
    identity = plain.identity
    assert (plain.data, plain.run, plain.labels) == (full.data, full.run, full.labels)
    assert plain.broker.connection(client_id="d", identity=identity) == full.broker.connection(
        client_id="d", identity=identity
    )
    assert len(verbose) - sum(line.startswith("#") for line in verbose) > 30


@pytest.mark.parametrize("settings", [{"hours": "22-6 o'clock"}, {"hours": "22:00"}, {"command": "test 'open"}])
def test_invalid_ready_settings_are_rejected(settings: dict[str, str]) -> None:
    with pytest.raises(ConfigError):
        ReadyConfig(**settings)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("table", "words"),
    [("[policy]\nlargest_step = 0.1", "no such setting"), ("[policy.privacy]\nmax_delta = 1.0", "max_delta")],
)
def test_an_owners_limit_that_would_have_no_effect_is_rejected(tmp_path: Path, table: str, words: str) -> None:
    (tmp_path / "device.toml").write_text(table)
    with pytest.raises(ConfigError, match=words):
        config.load(tmp_path / "device.toml", for_data=True)


def test_task_inherits_the_ready_conditions_that_it_omits(tmp_path: Path) -> None:
    tables = '[ready]\nhours = "22:00-06:00"\nload = 0.5\n[tasks.camera]\ndata.path = "a.npz"\nready.load = 0.2'
    (tmp_path / "device.toml").write_text(tables)
    camera = config.load(tmp_path / "device.toml", for_data=True).joined()["camera"]
    assert camera.ready == ReadyConfig(hours="22:00-06:00", load=0.2)
