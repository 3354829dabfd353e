"""Covers the limit of ten subscriptions per gateway, also during downloads."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from fleetfed_testing.managed_broker import ManagedBroker
from fleetfed_testing.waiting import eventually

from fleetfed.shared.wire.messages import (
    Eligibility,
)
from fleetfed.shared.wire.quarantine import encode_quarantine, quarantine_digest
from fleetfed.shared.wire.topics import Broadcast, SiteTopics
from tests.gateway.scripted_site import site_on


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_ten_subscriptions_suffice_for_downloads_and_the_quarantine_list(
    managed_broker: ManagedBroker, tmp_path: Path
) -> None:
    managed_broker.listen()
    async with site_on(managed_broker.port, tmp_path) as site:
        fleet, plans = site.fleet, SiteTopics("demo", "north").broadcast(Broadcast.PLAN)
        coordinator, device = await site.coordinator(), await site.device("d-0")
        publish = coordinator.session.publish
        card, whole = fleet.model(1)[1]
        await publish(site.up.blob(card.ref.digest, 0), card.chunk(0), retain=True)
        await publish(site.up.broadcast(Broadcast.MODEL), fleet.manifest(1), retain=True)
        gateway = site.gateway("g-north", "north")
        await site.start(gateway.run())
        missing = site.up.blob(whole.ref.digest, 0)
        await eventually(lambda: missing in managed_broker.subscriptions["g-north"])

        # The download waits for its chunk, and must neither keep the round waiting nor be forgotten.
        listed = encode_quarantine(["d-9"])
        await publish(site.up.broadcast(Broadcast.QUARANTINE), listed, retain=True)
        _, plan = fleet.plan(1, eligibility=Eligibility(quarantine=quarantine_digest(listed)))
        await publish(site.up.broadcast(Broadcast.PLAN), plan.encode(), retain=True)
        await eventually(lambda: device.heard[plans])
        await eventually(lambda: missing in managed_broker.subscriptions["g-north"])

        # A newer model interrupts it.
        await site.publish_model(coordinator, 2)
        await eventually(lambda: gateway.status()["model_version"] == 2 and not gateway.relay.is_fetching)
    assert managed_broker.most_subscriptions["g-north"] == 10


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_restart_after_a_crash_mid_download_removes_the_stale_subscription(
    managed_broker: ManagedBroker, tmp_path: Path
) -> None:
    managed_broker.listen()
    async with site_on(managed_broker.port, tmp_path) as site:
        coordinator = await site.coordinator()
        await coordinator.session.publish(site.up.broadcast(Broadcast.MODEL), site.fleet.manifest(1), retain=True)
        running = await site.start(site.gateway("g-north", "north").run())
        card = site.up.blob(site.fleet.model(1)[0].card.digest, 0)
        await eventually(lambda: card in managed_broker.subscriptions["g-north"])
        running.cancel()
        await asyncio.wait([running])
        await site.publish_model(coordinator, 2)
        gateway = site.gateway("g-north", "north")
        await site.start(gateway.run())
        await eventually(lambda: gateway.status()["model_version"] == 2 and not gateway.relay.is_fetching)
        await eventually(lambda: not (gateway.config.state / "subscriptions.txt").exists())
    assert managed_broker.most_subscriptions["g-north"] == 10
