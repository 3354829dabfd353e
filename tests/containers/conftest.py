"""One fleet in containers for all tests here: built once, brought up once, and removed at the end."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from fleetfed_testing.compose_fleet import ComposeFleet
from fleetfed_testing.containers import build


@pytest.fixture(scope="session")
def fleet() -> Iterator[ComposeFleet]:
    build("device", "coordinator")
    fleet = ComposeFleet()
    fleet.remove()
    try:
        fleet.up("--no-build")
        yield fleet
    finally:
        fleet.remove()


@pytest.fixture(scope="session")
def north(fleet: ComposeFleet) -> None:
    """Add a second site, which stays for all later tests."""
    build("gateway")
    fleet.add_north()
    fleet.wait_for_round(6)
