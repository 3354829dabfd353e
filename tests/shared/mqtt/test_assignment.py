"""Whatever address a member stores from the hub, its next start loads."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fleetfed.device import config as device_config
from fleetfed.gateway import config as gateway_config
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.mqtt.assignment import PARENT_FILE, ParentAddress, assign_broker, assign_parent
from fleetfed.shared.system.files import write_atomic

INVITED = ParentAddress(gateway="g-ward", site="north", hub="https://hub", host="old.example", port=1)
MEMBER = 'identity = "identity"\nstate = "state"\n'
CHILD = MEMBER + '[broker]\nhost = "localhost"\n[upstream]\nsite = "north"\n'

LABELS = st.sampled_from(["", "a", "1", "-", "::1", "a:", "a" * 63, "a" * 64, "fe80::1%e", "\n", "\0", "\N{SNOWMAN}"])
HOSTS = st.one_of(
    st.text(min_size=1),
    st.text("af01:.%[]", min_size=1),
    st.lists(LABELS, min_size=1, max_size=6).map(".".join).filter(bool),
    st.ip_addresses().map(str),
)
PORTS = st.integers(1, 65535)


def device_in(directory: Path, settings: str = "") -> Path:
    assign_broker(directory / "identity", INVITED.host, INVITED.port)
    write_atomic(directory / "device.toml", (MEMBER + settings).encode())
    return directory / "device.toml"


def child_in(directory: Path, settings: str = "") -> Path:
    write_atomic(directory / "identity" / PARENT_FILE, INVITED.to_toml())
    write_atomic(directory / "gateway.toml", (CHILD + settings).encode())
    return directory / "gateway.toml"


@pytest.mark.long
@given(HOSTS, PORTS)
@example("a:..", 1)
def test_device_starts_with_the_address_that_it_stored_or_else_with_its_old_one(host: str, port: int) -> None:
    with TemporaryDirectory() as name:
        settings = device_in(Path(name))
        expected = host, port
        try:
            assign_broker(Path(name, "identity"), host, port)
        except RemoteProtocolError:
            expected = INVITED.host, INVITED.port
        broker = device_config.load(settings).broker
        assert (broker.host, broker.port) == expected
        assert broker.host.encode("idna").decode() == broker.host, "the resolver takes it as it is"


@pytest.mark.long
@given(HOSTS, PORTS)
@example("a:..", 1)
def test_child_gateway_starts_with_the_address_that_it_stored_or_else_with_its_old_one(host: str, port: int) -> None:
    with TemporaryDirectory() as name:
        settings = child_in(Path(name))
        expected = host, port
        try:
            assign_parent(Path(name, "state"), replace(INVITED, host=host, port=port))
        except RemoteProtocolError:
            expected = INVITED.host, INVITED.port
        broker = gateway_config.load(settings).upstream.broker
        assert broker is not None
        assert (broker.host, broker.port) == expected


@pytest.mark.parametrize("host", ["gateway_1.example.", "10.0.0.1", "::1", "::ffff:10.0.0.1", "fe80::1%eth0.5"])
def test_names_and_addresses_are_stored(tmp_path: Path, host: str) -> None:
    settings = device_in(tmp_path)
    assign_broker(tmp_path / "identity", host, 8883)
    assert device_config.load(settings).broker.host == host


def test_child_with_an_invalid_host_on_disk_uses_the_invitations_address(tmp_path: Path) -> None:
    settings = child_in(tmp_path)
    write_atomic(tmp_path / "state" / PARENT_FILE, replace(INVITED, host="a:..").to_toml())
    broker = gateway_config.load(settings).upstream.broker
    assert broker is not None
    assert broker.host == INVITED.host


def test_settings_that_only_some_answers_of_the_hub_would_break_never_load(tmp_path: Path) -> None:
    device = device_in(tmp_path, "[broker]\ntls = false\n")
    assign_broker(tmp_path / "identity", "localhost", 1883)
    with pytest.raises(ConfigError, match="the hub chooses its host"):
        device_config.load(device)
    child = child_in(tmp_path, "[upstream.broker]\ntls = false\n")
    assign_parent(tmp_path / "state", replace(INVITED, host="localhost"))
    with pytest.raises(ConfigError, match="the hub chooses its host"):
        gateway_config.load(child)
