"""Keep a device running, without updates, while it cannot read its ledger, its version floor or its trust metadata."""

from __future__ import annotations

import asyncio
import threading

from fleetfed.device.config import DeviceConfig
from fleetfed.shared.errors import UnreadableStateError
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.node.waiting import Uplink, WaitingService
from fleetfed.shared.system.on_demand import EXIT_CHECK_INTERVAL_SECONDS
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.topics import MemberKind, SiteTopics, Verb


def wait_until_changed(
    error: UnreadableStateError, config: DeviceConfig, identity: Identity, stopping: threading.Event
) -> None:
    """Keep reporting the error until a retry may succeed, or until ``stopping`` is set."""
    certificate = identity.certificate
    uplink = Uplink(
        config.broker.connection(client_id=certificate.id, identity=config.identity, session_expiry=0),
        SiteTopics(fleet=certificate.fleet, site=certificate.site).up(MemberKind.DEVICE, certificate.id, Verb.STATE),
        tuple(config.joined()),
    )

    async def wait() -> None:
        service = WaitingService(error, identity, config.state, MonitoringConfig(), uplink)
        running = asyncio.create_task(service.run())
        while not running.done():
            if stopping.is_set():
                service.stop()
            await asyncio.wait([running], timeout=EXIT_CHECK_INTERVAL_SECONDS)
        await running

    asyncio.run(wait())
