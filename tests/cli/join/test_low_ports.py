"""Which service may listen on a low port. `tests/ansible` lets systemd run such units."""

from pathlib import Path

import pytest
from fleetfed_testing.command_line import call

from fleetfed.cli.join import low_ports, systemd
from fleetfed.cli.join.services import SERVERS_AND_DEVICE, LocalService
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import layout

CONFINED = ["CapabilityBoundingSet=", "AmbientCapabilities=", "PrivateUsers=yes"]
MAY_BIND = ["CapabilityBoundingSet=CAP_NET_BIND_SERVICE", "AmbientCapabilities=CAP_NET_BIND_SERVICE"]


@pytest.fixture(autouse=True)
def limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "limit"
    path.write_text("1024\n")
    monkeypatch.setattr(low_ports, "LIMIT_FILE", path)
    return path


def privileges(name: str, settings: dict[str, int]) -> list[str]:
    unit = render_unit(LocalService(name, Path("/var/lib/absent")), settings)
    return [line for line in unit.splitlines() if "Capabilit" in line or "PrivateUsers" in line]


@pytest.mark.parametrize("name", SERVERS_AND_DEVICE)
def test_only_the_broker_gets_the_capability_for_a_low_port(name: str) -> None:
    assert privileges(name, {"port": 443}) == (MAY_BIND if name == "broker" else CONFINED)


@pytest.mark.parametrize(
    ("host_limit", "port", "expected"),
    [
        (1024, 1023, MAY_BIND),
        (1024, 1024, CONFINED),
        (0, 443, MAY_BIND),
        (2000, 1883, MAY_BIND),
        (2000, 8883, CONFINED),
    ],
)
def test_broker_gets_the_capability_below_1024_or_a_higher_limit(
    limit: Path, host_limit: int, port: int, expected: list[str]
) -> None:
    limit.write_text(str(host_limit))
    assert privileges("broker", {"port": port}) == expected


def test_broker_on_the_default_port_gets_no_capability() -> None:
    assert privileges("broker", {}) == CONFINED


def test_enrollment_port_follows_the_hosts_limit_or_else_the_usual_one(limit: Path) -> None:
    limit.write_text("443\n")
    low_ports.check_enrollment_port(443, remedy="")
    limit.unlink()
    with pytest.raises(ConfigError, match="below 1024"):
        low_ports.check_enrollment_port(443, remedy="")


def test_join_rejects_a_low_enrollment_port_before_it_changes_anything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def reject_change(*command: str) -> str:
        raise AssertionError(f"ran {command}")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(layout, "STATE_DIRECTORY", tmp_path / "state")
    monkeypatch.setattr(layout, "CONFIG_DIRECTORY", tmp_path / "state/config")
    monkeypatch.setattr(systemd, "require_root", lambda **_: None)
    monkeypatch.setattr(systemd, "_run", reject_change)
    call(capsys, "init", "acme", "--hub=127.0.0.1", "--model=digits", "--port=443", "--dir=.")
    code, answer = call(capsys, "join", "hub.invitation")
    assert code == 2
    assert "the enrollment service cannot listen on port 443" in answer["detail"]
    assert not (tmp_path / "state").exists()
