"""Follow a parent gateway to its new address, which the hub knows."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.gateway.config import GatewayConfig, load
from fleetfed.shared.clock import DAY_MS, steady_ms
from fleetfed.shared.errors import FleetFedError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.assignment import ParentAddress, assign_parent
from fleetfed.shared.mqtt.tls import TlsFiles, client_context
from fleetfed.shared.node.gateway_search import GatewaySearch
from fleetfed.shared.node.hub_client import HubClient
from fleetfed.shared.system.logs import make_thread
from fleetfed.shared.trust.identity import TLS_DIRECTORY, Identity
from fleetfed.shared.wire.hub import FindParent

_log = logging.getLogger(__name__)

_CHECK_INTERVAL_SECONDS: Final = 1.0


class ParentFinder:
    """Asks the hub for the parent's broker while the parent is missing, and also at the start and once a day.

    A gateway on a timer may never run for a whole minute. A replaced parent may keep running and announce itself.

    Args:
        path: The gateway's ``gateway.toml``.

    Attributes:
        config: The content of that file, with the parent's latest address.

    Raises:
        ConfigError: A setting is invalid.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.config: GatewayConfig = load(path)
        invited = ParentAddress.invited(self.config.identity)
        self._invited = invited if invited and invited.site == self.config.upstream.site else None
        self._check_in_at = steady_ms()

    async def run(self, identity: Identity, has_parent: Callable[[], bool], on_moved: Callable[[], None]) -> None:
        """Call ``on_moved`` once `config` has another address. A gateway that was not invited as a child never asks."""
        if self._invited is None:
            return
        upstream = self.config.upstream
        search = GatewaySearch()
        while self.config.upstream == upstream:
            now = steady_ms()
            if search.is_due(has_gateway=has_parent(), now=now) or now >= self._check_in_at:
                self._check_in_at = now + DAY_MS
                # A daemon thread, so that a hub that does not answer cannot delay the gateway's shutdown.
                make_thread(self.ask, identity, name="hub").start()
            await asyncio.sleep(_CHECK_INTERVAL_SECONDS)
        _log.info("the gateway of %s has a new address. Reconnecting", upstream.site)
        on_moved()

    def ask(self, identity: Identity) -> None:
        """Ask the hub for an invited child's parent now, and store the answer. A failure is only logged."""
        invited = self._invited
        assert invited is not None
        config = self.config
        tls = config.identity / TLS_DIRECTORY
        try:
            # Without a client certificate, the hub's rate limit applies.
            context = client_context(
                TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem"), client_certificate=False
            )
            hub = HubClient(invited.hub, context, config.upstream.broker or config.broker)
            broker = hub.ask(FindParent(site=invited.site), identity.key, identity.encoded_certificate).broker
            if broker is None:
                raise RemoteProtocolError(RejectReason.MALFORMED, "its response has no address")
            assign_parent(config.state, replace(invited, host=broker.host, port=broker.port))
            # A host in the settings wins, so only they can tell whether the address has changed.
            upstream = replace(config.upstream, broker=load(self._path).upstream.broker)
            self.config = replace(config, upstream=upstream)
        except (FleetFedError, OSError) as error:
            _log.warning("cannot ask the hub where the gateway of %s is: %s", invited.site, error)
