"""The ``[monitoring]`` table."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.config import MonitoringConfig, address


@pytest.mark.parametrize(
    ("text", "expected"),
    [("127.0.0.1:9465", ("127.0.0.1", 9465)), ("[::1]:0", ("::1", 0)), ("localhost:65535", ("localhost", 65535))],
)
def test_listen_address_is_parsed_into_host_and_port(text: str, expected: tuple[str, int]) -> None:
    assert address(text) == expected


@pytest.mark.parametrize("text", ["9465", ":9465", "::1:9465", "host", "host:", "host:x", "host:65536", "a b:1"])
def test_invalid_listen_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="listen"):
        MonitoringConfig(listen=text)
