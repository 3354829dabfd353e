"""Configuration of the enrollment service (``enroll.toml``)."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final

from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.mqtt.config import check_prefix
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.system.logs import LogFormat

SETTINGS: Final = "enroll.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerFiles:
    """The ``[broker]`` table: files that a broker needs after each revocation.

    Attributes:
        out: directory that receives ``current/`` with ca.pem, crl.pem, acl and revocations.bin, replaced all at once.
        listed: list every enrolled device in the access list; otherwise any certified device may publish under its own
            id, and revoked devices are denied.
        reload: command that makes the broker read its files again.
        topic_prefix: the members' ``topic_prefix``, for the access list.
    """

    out: Path
    listed: bool = False
    reload: Annotated[tuple[str, ...], Length(0, 32)] = ()
    topic_prefix: Annotated[str, Length(0, 64)] = ""

    def __post_init__(self) -> None:
        check_prefix(self.topic_prefix, "topic_prefix")


@dataclass(frozen=True, slots=True, kw_only=True)
class EnrollmentLimits:
    """The ``[limits]`` table: limits on connections and requests.

    Attributes:
        connections: connections open at the same time.
        per_address: connections of one address (IPv6: one /48) that are open at the same time.
        per_minute: requests per address (IPv6: per /64), and as many at once.
        seconds: longest duration of a connection.
    """

    connections: Annotated[int, Range(1, 10_000)] = 128
    per_address: Annotated[int, Range(1, 10_000)] = 32
    per_minute: Annotated[int, Range(1, 100_000)] = 30
    seconds: Annotated[float, Range(0.1, 120.0)] = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class EnrollConfig:
    """All settings in ``enroll.toml``.

    Attributes:
        identity: directory that `fleetfed keys issue ID --role enroller --host NAME` wrote.
        state: directory of the register, the log and the TLS authority; back it up.
        authority: directory of files from the offline authority, see `fleetfed-enroll import`.
        host, port: address to listen on.
        days: validity of a certificate in days; a device renews it after half of that.
        grace_days: days after its expiry in which a certificate may still be renewed.
        broker: files for a broker; without it the service writes none.
        limits: limits on connections and requests.
        monitoring: metrics endpoint.
        log_format: format of the log on stderr: ``text``, or ``json`` with one object per line.
    """

    identity: Path
    state: Path
    authority: Path
    host: Annotated[str, Length(1, 253)] = "0.0.0.0"  # noqa: S104 - devices come from anywhere
    port: Annotated[int, Range(0, 65535)] = 8443
    days: Annotated[int, Range(1, 366)] = 30
    grace_days: Annotated[int, Range(0, 366)] = 60
    broker: BrokerFiles | None = None
    limits: EnrollmentLimits = field(default_factory=EnrollmentLimits)
    monitoring: MonitoringConfig = field(default_factory=MonitoringConfig)
    log_format: LogFormat = LogFormat.TEXT


def load(directory: Path) -> EnrollConfig:
    """Read ``enroll.toml`` in the service's directory; relative paths are resolved from it.

    Raises:
        ConfigError: there is none, or a setting is invalid; the message has the file, the key and the remedy.
    """
    path = directory / SETTINGS
    if not path.exists():
        raise ConfigError(f"{directory} has no enrollment service; create it with `fleetfed-enroll init`")
    return config.load(EnrollConfig, path)
