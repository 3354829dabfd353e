"""The pause before the next attempt to connect, the next node, and the next version of MQTT."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt import reconnect
from fleetfed.shared.mqtt.config import ConnectionConfig, Endpoint, Protocol, split_address
from fleetfed.shared.mqtt.reasons import ReasonCode
from fleetfed.shared.mqtt.reconnect import (
    FIRST_RETRY_MAX_SECONDS,
    STABLE_CONNECTION_SECONDS,
    Addresses,
    Backoff,
    VersionChoice,
)
from fleetfed.shared.mqtt.tls import TlsFiles


@pytest.mark.long
@settings(deadline=None)
@given(st.integers(), st.floats(0.0, 3600.0), st.integers(1, 100))
def test_backoff_delays_stay_within_a_non_decreasing_bound(seed: int, cap: float, attempts: int) -> None:
    backoff = Backoff(random.Random(seed), cap=cap)
    bounds = []
    for _ in range(attempts):
        bounds.append(backoff.bound)
        assert 0.0 <= backoff.delay() <= bounds[-1] <= cap
    assert bounds == sorted(bounds)
    assert bounds[0] <= FIRST_RETRY_MAX_SECONDS


def test_backoff_resets_only_after_a_stable_connection() -> None:
    backoff = Backoff(random.Random(1))
    for _ in range(5):
        backoff.delay()
    backoff.connected_for(STABLE_CONNECTION_SECONDS / 2)
    assert backoff.bound == 16.0
    backoff.connected_for(STABLE_CONNECTION_SECONDS)
    assert backoff.bound == FIRST_RETRY_MAX_SECONDS


def test_backoff_bound_stays_capped_after_many_attempts() -> None:
    backoff = Backoff(random.Random(1))
    for _ in range(5000):
        backoff.delay()
    assert backoff.bound == 60.0


THREE = ("127.0.0.1:2", "127.0.0.1:3")


def config(client_id: str = "d-1", **changes: Any) -> ConnectionConfig:
    return ConnectionConfig(**{"host": "127.0.0.1", "port": 1, "client_id": client_id, "others": THREE, **changes})


def test_every_node_is_tried_before_a_pause() -> None:
    addresses = Addresses(config())
    tried, at_once = [], []
    for _ in range(6):
        tried.append(addresses.config.port)
        at_once.append(addresses.failed())
    assert sorted(tried[:3]) == [1, 2, 3]
    assert tried[:3] == tried[3:]
    assert at_once == [True, True, False] * 2


def test_node_with_stable_connection_is_retried_first() -> None:
    addresses = Addresses(config())
    at = addresses.config.port
    assert not addresses.lost(STABLE_CONNECTION_SECONDS)
    assert addresses.config.port == at
    assert addresses.lost(STABLE_CONNECTION_SECONDS / 2), "a node that throws us out at once is as good as gone"
    assert addresses.config.port != at


def test_initial_node_choice_is_balanced_and_deterministic_per_client() -> None:
    begin = [Addresses(config(f"d-{number}")).config.port for number in range(300)]
    assert min(begin.count(port) for port in (1, 2, 3)) > 60
    assert begin == [Addresses(config(f"d-{number}")).config.port for number in range(300)]


def test_single_broker_is_always_retried_with_backoff() -> None:
    addresses = Addresses(config(others=()))
    assert [addresses.failed(), addresses.lost(0.0), addresses.lost(STABLE_CONNECTION_SECONDS)] == [False] * 3
    assert addresses.config.port == 1


def test_failover_preserves_all_settings_except_the_address() -> None:
    addresses = Addresses(config(keepalive=7))
    addresses.failed()
    assert (addresses.config.client_id, addresses.config.keepalive, addresses.config.host) == ("d-1", 7, "127.0.0.1")


@pytest.mark.parametrize("text", ["", ":8883", "host:", "host:0", "host:65536", "host:x", "h" * 254, "[::1", "[::1]8"])
def test_malformed_node_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        split_address(text, 8883)


def test_remote_failover_node_requires_tls(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"n2\.example"):
        Endpoint(host="localhost", tls=False, others=("n2.example",))
    files = TlsFiles(tmp_path / "ca", tmp_path / "cert", tmp_path / "key")
    assert Addresses(config(others=("n2.example",), tls=files)).failed()


def test_endpoint_passes_failover_nodes_to_the_connection(tmp_path: Path) -> None:
    endpoint = Endpoint(host="n1.example", others=("n2.example:8884",))
    assert endpoint.connection(client_id="d-1", identity=tmp_path).others == ("n2.example:8884",)


def choice(*, port: int = 1883, protocol: Protocol = Protocol.AUTO) -> VersionChoice:
    return VersionChoice(ConnectionConfig(host="localhost", port=port, client_id="d-1", protocol=protocol))


def test_mqtt5_rejection_is_cached_per_broker_across_sessions() -> None:
    first = choice()
    assert first.version5()
    assert first.rejected(ReasonCode.UNSUPPORTED_PROTOCOL_VERSION)
    assert not first.version5()
    assert not choice().version5()
    assert choice(port=1884).version5()
    reconnect._only_v311.clear()
    assert choice().version5()


def test_closed_connection_falls_back_to_mqtt_311_for_one_attempt() -> None:
    one = choice()
    assert one.closed()
    assert not one.version5()
    assert not one.closed()
    assert one.version5()
    assert one.closed()
    one.reset()
    assert one.version5()


def test_unrelated_rejection_does_not_trigger_protocol_fallback() -> None:
    one = choice()
    assert not one.rejected(0x87)
    assert one.version5()


def test_second_protocol_rejection_is_not_retried_immediately() -> None:
    one = choice()
    assert one.rejected(ReasonCode.UNSUPPORTED_PROTOCOL_VERSION)
    assert not one.rejected(ReasonCode.UNSUPPORTED_PROTOCOL_VERSION)


def test_protocol_choice_returns_to_mqtt5_after_reset() -> None:
    one = choice()
    one.closed()
    one.reset()
    assert one.version5()


def test_explicit_protocol_setting_disables_fallback() -> None:
    assert not choice(protocol=Protocol.V311).version5()
    five = choice(protocol=Protocol.V5)
    assert not five.closed()
    assert not five.rejected(ReasonCode.UNSUPPORTED_PROTOCOL_VERSION)
    assert five.version5()


def test_lasting_refusal_slows_the_attempts_until_a_connection_lasts() -> None:
    backoff = Backoff(random.Random(1))
    delays = [backoff.delay_after_refusal() for _ in range(40)]
    assert sum(delays[:5]) < 16
    assert 450 <= min(delays[20:]) <= max(delays) <= 900
    backoff.connected_for(STABLE_CONNECTION_SECONDS)
    assert backoff.delay_after_refusal() <= FIRST_RETRY_MAX_SECONDS
