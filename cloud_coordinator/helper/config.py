"""Configuration of the helper (``helper.toml``).

Example::

    identity = "identity"
    state = "state"

    [broker]
    host = "broker.example.org"
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.schema import Range
from fleetfed.shared.secure.box import check_suite
from fleetfed.shared.system.logs import LogFormat, LogLevel
from fleetfed.shared.wire.masking import SEALED_BOX


@dataclass(frozen=True, slots=True, kw_only=True)
class HelperConfig:
    """All settings in ``helper.toml``.

    Attributes:
        identity: The identity directory, created by ``fleetfed keys issue --role helper``.
        state: The directory for persistent state. Do not copy or back it up, because expired keys must be destroyed.
        broker: The connection to the coordinator's broker.
        rotate_hours: The key rotation interval, in hours. A round may last at most this long. Each key is valid for two
            intervals, after which its secret is destroyed.
        suite: The cipher suite used to seal seeds to this helper. It must match the coordinator's
            ``rounds.suite``.
        monitoring: The metrics endpoint for Prometheus.
        log_level: The minimum severity that is logged to stderr.
        log_format: The log format: ``text``, or ``json`` for one object per line.
    """

    identity: Path
    state: Path
    broker: Endpoint
    rotate_hours: Annotated[float, Range(0.01, 24 * 365)] = 24.0
    suite: Annotated[int, Range(1, 255)] = SEALED_BOX
    monitoring: MonitoringConfig = field(default_factory=MonitoringConfig)
    log_level: LogLevel = LogLevel.INFO
    log_format: LogFormat = LogFormat.TEXT

    def __post_init__(self) -> None:
        try:
            check_suite(self.suite)
        except RemoteProtocolError as error:
            raise ConfigError(f"suite: {error.detail}") from error


def load(path: Path) -> HelperConfig:
    """Read ``helper.toml``; relative paths are resolved from its directory.

    Raises:
        ConfigError: a setting is invalid; the message has the file, the key and the remedy.
    """
    return config.load(HelperConfig, path)
