"""Fixtures of the device's tests: its machine without I/O, and a device as a whole at a site of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.device_driver import Driver, held
from fleetfed_testing.device_site import Site
from fleetfed_testing.enrollment import enrollment
from fleetfed_testing.lone_gateway import write_settings
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.device.round import events
from fleetfed.device.storage.records import DurableState
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.trust.certificates import Role

__all__ = ["enrollment", "mosquitto_site", "new", "ready", "site"]


@pytest.fixture
def new() -> Iterator[Driver]:
    driver = Driver()
    yield driver
    driver.machine.validate()


@pytest.fixture
def ready() -> Iterator[Driver]:
    """Connected, with version 1 on disk."""
    driver = Driver(DurableState(models=(held(1),)))
    driver(events.Connected())
    yield driver
    driver.machine.validate()


@pytest.fixture
def site(tmp_path: Path, embedded_broker: Callable[..., RunningBroker]) -> Iterator[Site]:
    site = Site(tmp_path, embedded_broker())
    yield site
    site.close()


@pytest.fixture
def mosquitto_site(tmp_path: Path, mosquitto_broker: Callable[..., RunningBroker]) -> Iterator[Site]:
    site = Site(tmp_path, mosquitto_broker())
    yield site
    site.close()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A device that is set up, without TLS."""
    broker = ConnectionConfig(host="127.0.0.1", port=1, client_id="d-1", tls=None)
    write_settings(tmp_path, SignedFleet(live=True).identity("d-1", Role.DEVICE), broker, '[data]\npath = "data.npz"')
    rng = np.random.default_rng(1)
    np.savez(tmp_path / "data.npz", x=rng.random((50, 8, 8, 1), dtype=np.float32), y=rng.integers(0, 10, 50))
    return tmp_path
