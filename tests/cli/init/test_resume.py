"""The key directory of `fleetfed init --here`, at the first attempt and at later ones."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import free_port

from fleetfed.cli.init.new_fleet import NewFleet
from fleetfed.cli.init.ports import check_ports
from fleetfed.cli.init.resume import open_keys
from fleetfed.cli.join import low_ports
from fleetfed.cli.options.servers import read_inputs
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import layout

KEY_SETTINGS = {
    "minimum_cohort": 1,
    "allow_plain": False,
    "root_keys": (2, 3),
    "targets_keys": (2, 3),
    "passphrase": False,
    "coordinator_key": "",
}


@pytest.fixture
def fleet(tmp_path: Path) -> NewFleet:
    return NewFleet(
        name="acme",
        hosts=("127.0.0.1",),
        port=free_port(),
        broker=("", free_port()),
        site="main",
        model="digits",
        batch_size=None,
        validation=None,
        directory=tmp_path,
        key_settings=KEY_SETTINGS,
    )


def attempt(fleet: NewFleet, joined: str = "") -> str:
    return open_keys(fleet, read_inputs(fleet.model, None), joined_authority=joined).authority_key.hex()


def test_attempt_after_an_interruption_completes_one_private_key_directory(fleet: NewFleet, tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        # This fails after the authority's key was written.
        attempt(replace(fleet, key_settings=KEY_SETTINGS | {"root_keys": (3, 2)}))
    authority = attempt(fleet)
    (tmp_path / "operator.toml").unlink()
    assert attempt(fleet, joined=authority) == authority
    assert {each.name for each in tmp_path.iterdir()} == {"keys", "operator.toml"}
    assert (tmp_path / "keys").stat().st_mode & 0o777 == 0o700


def test_repeated_attempt_names_the_option_that_cannot_take_effect(fleet: NewFleet) -> None:
    authority = attempt(fleet)
    options: dict[str, dict[str, Any]] = {
        "its name": {"name": "other"},
        "--model or --batch-size": {"model": "wrist"},
        "--hub": {"hosts": ("localhost",)},
        "--broker-port": {"broker": ("", 1)},
        "--site": {"site": "north"},
        "--minimum-cohort": {"key_settings": KEY_SETTINGS | {"minimum_cohort": 5}},
        "--passphrase": {"key_settings": KEY_SETTINGS | {"passphrase": True}},
    }
    for option, changes in options.items():
        with pytest.raises(ConfigError, match=f"differs in {option}"):
            attempt(replace(fleet, **changes), joined=authority)


def test_unsuitable_machine_gets_no_keys(fleet: NewFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="has joined a fleet"):
        attempt(fleet, joined="ab12")
    monkeypatch.setattr(layout, "STATE_DIRECTORY", tmp_path)
    with pytest.raises(ConfigError, match="is for the services"):
        attempt(fleet)
    assert not list(tmp_path.iterdir())


def test_port_that_is_taken_is_rejected_with_its_option(fleet: NewFleet) -> None:
    check_ports(fleet)
    with socket.create_server(("127.0.0.1", fleet.broker[1])), pytest.raises(ConfigError, match="--broker-port"):
        check_ports(fleet)


def test_privileged_enrollment_port_is_rejected(
    fleet: NewFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "limit").write_text("1024\n")
    monkeypatch.setattr(low_ports, "LIMIT_FILE", tmp_path / "limit")
    with pytest.raises(ConfigError, match=r"cannot listen on port 443.*higher --port"):
        check_ports(replace(fleet, port=443))
