"""Fixtures that several test files share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from tests.cloud_coordinator.coordinator.recovery.restored import Start


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    """Return a function that makes a coordinator of one fleet in a directory of its own."""
    fleet, worlds = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True), list[World]()

    def make(name: str, **settings: Any) -> World:
        worlds.append(World(tmp_path / name, **{"fleet": fleet, **settings}))
        worlds[-1].identity.save(worlds[-1].config.identity)
        return worlds[-1]

    yield make
    for world in worlds:
        await world.close()
