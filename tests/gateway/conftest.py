"""Fixtures of the gateway's tests: a fleet that signs for real, and a gateway without brokers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from tests.gateway.scripted_site import Site, site_on


@pytest.fixture
def fleet() -> SignedFleet:
    return SignedFleet(policy=UNRESTRICTED_POLICY)


@pytest.fixture
async def gateway(fleet: SignedFleet, tmp_path: Path) -> AsyncIterator[GatewayHarness]:
    """A gateway at the site ``north`` below the coordinator, which has a model and nothing else."""
    made = GatewayHarness(fleet, tmp_path / "state")
    await made.start()
    yield made
    made.machine.validate()
    await made.close()


@pytest.fixture
async def site(start_any_broker: Callable[..., Any], tmp_path: Path) -> AsyncIterator[Site]:
    broker = start_any_broker(tls=False)
    async with site_on(broker.port, tmp_path) as made:
        yield made
