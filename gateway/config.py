"""The gateway's configuration, which is read from ``gateway.toml``.

Example::

    identity = "identity"
    state = "state"

    [broker]
    host = "broker.north.example.org"

    [upstream]
    site = "_"

    [upstream.broker]
    host = "broker.example.org"

If both sites are on the same host and port, one MQTT session serves both. The broker would otherwise drop one of two
connections with the same client id.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from fleetfed.shared import config
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.mqtt.assignment import read_member_config
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.schema import INTERNAL_METADATA, Length, Range
from fleetfed.shared.system.logs import LogFormat, LogLevel
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.topics import CLOUD_SITE


@dataclass(frozen=True, slots=True, kw_only=True)
class UpstreamConfig:
    """Connection to the tier above.

    Attributes:
        site: The site that this gateway is a member of. ``_`` is the coordinator's site.
        broker: The broker of the upstream site. Without a host, an invited child gateway uses the address that the hub
            assigns. Any other gateway defaults to the broker of its own site.
    """

    site: Annotated[str, Length(1, limits.MAX_ID_CHARACTERS)] = CLOUD_SITE
    broker: Endpoint | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitsConfig:
    """Limits of memory, disk space and waiting time.

    Attributes:
        assembling_mib: The memory limit for partially received messages from all members, in MiB. Further messages are
            rejected as ``overloaded``.
        journal_mib: The disk space limit for one round's updates, in MiB. Further updates are rejected as
            ``overloaded``.
        settle: The time in seconds to wait for retained presence messages after first connecting to the site. During
            this time, a round stays open even if all known members have answered.
    """

    assembling_mib: Annotated[int, Range(1, 65_536)] = 256
    journal_mib: Annotated[int, Range(1, 1_048_576)] = 4096
    settle: float = field(default=0.5, metadata=INTERNAL_METADATA)


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig:
    """The content of ``gateway.toml``.

    Attributes:
        identity: The identity directory, created by `fleetfed join`. Its certificate names the site that this
            gateway serves.
        state: The directory for persistent state.
        broker: The connection to the broker of this gateway's site.
        upstream: The connection to the tier above.
        limits: Limits on memory, disk space and waiting time.
        monitoring: The metrics endpoint for Prometheus.
        log_level: The minimum severity that is logged to stderr.
        log_format: The log format: ``text``, or ``json`` for one object per line.
    """

    identity: Path
    state: Path
    broker: Endpoint
    upstream: UpstreamConfig = field(default_factory=UpstreamConfig)
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    monitoring: MonitoringConfig = field(default_factory=MonitoringConfig)
    log_level: LogLevel = LogLevel.INFO
    log_format: LogFormat = LogFormat.TEXT

    @property
    def shared(self) -> bool:
        """Whether one MQTT session serves both sites."""
        upstream_broker = self.upstream.broker
        return upstream_broker is None or (upstream_broker.host, upstream_broker.port) == (
            self.broker.host,
            self.broker.port,
        )


def load(path: Path) -> GatewayConfig:
    """Read ``gateway.toml``; paths in it are relative to its directory.

    Raises:
        ConfigError: a setting is invalid. The message names the file and the key.
    """
    return config.build(GatewayConfig, read_member_config(path), where=str(path), base=path.parent)
