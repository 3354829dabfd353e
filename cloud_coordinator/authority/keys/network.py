"""``network.toml`` in the key directory: the addresses of the hub and of the brokers."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fleetfed.shared import config, toml_text
from fleetfed.shared.wire.codec import written_fields
from fleetfed.shared.wire.topics import CLOUD_SITE

NETWORK_FILE: Final = "network.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerEntry:
    """A broker.

    Attributes:
        host, port: The address that members connect to.
        id: The id of the broker's identity; empty for a broker that somebody else runs.
        key: The broker's public key, in hex. It authenticates the broker's requests to the hub for the access list.
    """

    host: str
    port: int
    id: str = ""
    key: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The addresses of a fleet. They are empty if it has no hub.

    Attributes:
        hub: The URL of the enrollment service.
        brokers: The brokers by site. The cloud site's broker also serves every site without a broker.
    """

    hub: str = ""
    brokers: dict[str, BrokerEntry] = field(default_factory=dict)

    @classmethod
    def load(cls, directory: Path) -> Network:
        """Read the file in a directory, if there is one.

        Raises:
            ConfigError: The file is invalid.
        """
        return config.load(cls, directory / NETWORK_FILE) if (directory / NETWORK_FILE).exists() else cls()

    def to_toml(self) -> bytes:
        """Return the content of the file."""
        brokers = {site: written_fields(broker) for site, broker in self.brokers.items()}
        return toml_text.dumps(written_fields(self) | {"brokers": brokers}).encode()

    def broker_site(self, site: str) -> str:
        """Return the key in `brokers` of the broker that serves a site."""
        return site if site in self.brokers else CLOUD_SITE

    def parent_broker(self, site: str, parent: str) -> tuple[str, int]:
        """Return the host and port of the ``parent`` site's broker. The host is empty if that also serves ``site``."""
        broker = self.brokers[self.broker_site(parent)]
        is_shared = self.broker_site(site) == self.broker_site(parent)
        return "" if is_shared else broker.host, broker.port
