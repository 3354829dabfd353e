"""`fleetfed join --prepare`, which runs before an invitation revokes anything."""

from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub

VALID_SETTINGS = {
    "enroller": "monitoring.listen = '0.0.0.0:9467'",
    "coordinator": "rounds.aggregation.mode = 'plain'",
    "gateway": "upstream.broker.username = 'north'",
    "device": "data.scale = 0.5",
}


@pytest.mark.long_cases
@pytest.mark.parametrize("service", VALID_SETTINGS)
def test_settings_are_judged_without_an_invitation_and_nothing_is_written(hub: JoinedHub, service: str) -> None:
    line = f"join --prepare --dir new --only {service} --settings settings.toml"
    Path("settings.toml").write_text(f"[{service}]\n{VALID_SETTINGS[service]}\n")
    assert hub.run(line) == {"changed": False, "services": []}
    Path("settings.toml").write_text(f"[{service}]\nstat = 'x'\n")
    assert "stat" in hub.fails(line)
    assert not Path("new").exists()


@pytest.mark.needs("mosquitto")
def test_broker_accepts_a_low_port(hub: JoinedHub) -> None:
    hub.run("join --prepare --dir new --only broker --set broker.port=443")


@pytest.mark.long
def test_coordinator_on_the_hubs_machine_needs_one_host(hub: JoinedHub) -> None:
    assert "--one-host" in hub.fails("join --prepare --dir hub --only coordinator")


@pytest.mark.long_cases
@pytest.mark.parametrize("options", ["", "--only operator", "--only gateway hub.invitation"])
def test_prepare_without_a_service_or_with_an_invitation_is_rejected(hub: JoinedHub, options: str) -> None:
    assert "--prepare needs --only" in hub.fails(f"join --prepare --dir new {options}")
