"""Covers whole fleets behind a stand-in that enforces the quotas of managed brokers. No real service is reached."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.managed_broker import SERVICES, ManagedBroker
from fleetfed_testing.waiting import eventually

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.models import fetch_model, upload_model
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.mqtt.profiles import Profile
from fleetfed.shared.wire.limits import MAX_SUBSCRIPTIONS

pytestmark = [pytest.mark.slow, pytest.mark.needs("mosquitto")]

# The model, its patches, the updates and the sums each take several chunks.
FLEET: dict[str, Any] = {"devices": 2, "cohort": 2, "width": 40_000, "trainer": "repeatable"}


def quota_status(fleet: LocalFleet) -> list[str]:
    members = (COORDINATOR_ID, *(each.id for each in fleet.tree.gateways), *fleet.devices)
    return [status for name in members if (status := fleet.directory.status(name).get("quota"))]


@pytest.mark.parametrize("service", SERVICES)
async def test_rounds_stay_within_the_quotas(managed_broker: ManagedBroker, tmp_path: Path, service: str) -> None:
    managed_broker.enforced, profile = SERVICES[service], Profile(service)
    async with running(tmp_path / "fleet", engine=managed_broker, profile=profile, **FLEET) as fleet:
        await fleet.begin(2)
        assert (await fleet.finished(2))["contributors"] == 2
        await fleet.held_by_all(3)

        # On AWS, a restarted node gets no retained presences.
        (gateway,) = fleet.tree.gateways
        for name in (gateway.id, COORDINATOR_ID):
            await fleet.kill(name)
            # A new process cannot know what its predecessor has just sent. systemd waits five seconds between them.
            managed_broker.reset_rates()
            await fleet.start_again(name)
        await fleet.begin(1)
        assert (await fleet.finished(3))["contributors"] == 2

        operator = OperatorConfig.load(fleet.directory.operator)
        model = await fetch_model(operator, timeout=60)
        async with ControlClient(operator, timeout=60) as client:
            await upload_model(client, fleet.model.read_bytes(), model.card, timeout=60)
        await fleet.held_by_all(5)
        assert not managed_broker.rejected, fleet.logs()
        assert not quota_status(fleet)
    assert max(managed_broker.most_subscriptions.values()) == MAX_SUBSCRIPTIONS


@pytest.mark.parametrize("service", ["aws-iot", "azure-event-grid", "emqx"])
async def test_quota_violation_without_a_broker_profile_suggests_the_setting(
    managed_broker: ManagedBroker, tmp_path: Path, service: str
) -> None:
    """HiveMQ Cloud documents no quota that a fleet could exceed."""
    managed_broker.enforced = SERVICES[service]
    async with running(tmp_path / "fleet", engine=managed_broker, **FLEET) as fleet:
        await fleet.begin(5)
        await eventually(lambda: managed_broker.rejected and quota_status(fleet))
        assert "[broker] profile (currently none)" in quota_status(fleet)[0]
        assert "[broker] profile" in "".join(path.read_text() for path in fleet.directory.logs.glob("*.log"))
