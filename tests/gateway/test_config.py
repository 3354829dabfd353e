"""The gateway's settings, and what it checks when it starts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway import cli
from fleetfed.gateway.cli import EXIT_BAD_CONFIG, EXIT_OK
from fleetfed.gateway.config import load
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role

SHORT = 'identity = "identity"\nstate = "state"\n[broker]\nhost = "127.0.0.1"\nport = 1\ntls = false\n'


def write(directory: Path, text: str) -> Path:
    path = directory / "gateway.toml"
    path.write_text(text)
    return path


def test_minimal_config_shares_one_connection_for_site_and_upstream(tmp_path: Path) -> None:
    config = load(write(tmp_path, SHORT))
    assert config.shared
    assert config.upstream.site == "_"
    assert config.state == tmp_path / "state"


@pytest.mark.parametrize(("port", "shared"), [(1, True), (2, False)])
def test_connection_is_shared_only_if_host_and_port_match(tmp_path: Path, port: int, shared: bool) -> None:
    text = SHORT + f'[upstream.broker]\nhost = "127.0.0.1"\nport = {port}\ntls = false\n'
    assert load(write(tmp_path, text)).shared is shared


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (SHORT + "[limits]\njournal_mb = 1\n", "did you mean 'journal_mib'"),
        (SHORT.replace("127.0.0.1", "example.org"), "tls = false is allowed only"),
        (SHORT.replace('state = "state"\n', ""), "state: this value is missing"),
        ('log_level = "loud"\n' + SHORT, "log_level: 'loud' is not one of"),
    ],
)
def test_invalid_config_raises_an_error_with_a_remedy(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(write(tmp_path, text))


def test_a_devices_identity_cannot_run_a_gateway(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    SignedFleet().identity("d-1", Role.DEVICE, "north").save(tmp_path / "identity")
    assert cli.main(["run", "--config", str(write(tmp_path, SHORT))]) == EXIT_BAD_CONFIG
    assert "needs gateway" in capsys.readouterr().err


def test_a_gateway_cannot_be_a_member_of_its_own_site(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    SignedFleet().identity("g-1", Role.GATEWAY, "north").save(tmp_path / "identity")
    text = SHORT + '[upstream]\nsite = "north"\n'
    assert cli.main(["run", "--config", str(write(tmp_path, text))]) == EXIT_BAD_CONFIG
    assert "this gateway's own site" in capsys.readouterr().err


def test_a_corrupt_journal_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    SignedFleet().identity("g-1", Role.GATEWAY, "north").save(tmp_path / "identity")
    (tmp_path / "state").mkdir()
    (tmp_path / "state/journal.db").write_bytes(b"nothing that SQLite knows" * 50)
    monkeypatch.setattr(Gateway, "run", Gateway.close)
    assert cli.main(["run", "--config", str(write(tmp_path, SHORT))]) == EXIT_OK
    assert "journal.db" in capsys.readouterr().err


FORBIDDEN = (
    "click", "rich", "sqlalchemy", "cryptography", "tensorflow", "ai_edge_litert",
    "fleetfed.cloud_coordinator", "fleetfed.device", "fleetfed.broker",
)  # fmt: skip


@pytest.mark.long
def test_a_gateway_imports_nothing_of_other_roles() -> None:
    """Test in a process of its own, since this one has imported everything already."""
    code = (
        "import sys, fleetfed.gateway.cli, fleetfed.gateway.runtime\n"
        f"print([name for name in {FORBIDDEN!r} if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
