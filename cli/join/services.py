"""The kinds of services that a machine can run, and the directory that each has."""

from __future__ import annotations

import json
import pkgutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fleetfed.shared import config
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system import extras, health
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire.codec import written_fields


@dataclass(frozen=True, slots=True)
class _Kind:
    file: str
    schema: str
    extra: str
    libraries: tuple[str, ...]
    command: str


_CLOUD: Final = ("aiohttp", "click", "cryptography", "sqlalchemy")
KINDS: Final = {
    "enroller": _Kind(
        "enroll.toml",
        "cloud_coordinator.authority.enrollment.config:EnrollConfig",
        "coordinator",
        _CLOUD,
        "fleetfed.cli enroller run --dir {directory}",
    ),
    "broker": _Kind(
        "mosquitto.toml", "broker.service:BrokerServiceConfig", "gateway", (), "fleetfed.broker.service {file}"
    ),
    "coordinator": _Kind(
        "coordinator.toml",
        "cloud_coordinator.coordinator.config:CoordinatorConfig",
        "coordinator",
        _CLOUD,
        "fleetfed.cli coordinator run --config {file}",
    ),
    "gateway": _Kind(
        "gateway.toml",
        "gateway.config:GatewayConfig",
        "gateway",
        ("prometheus_client",),
        "fleetfed.gateway run --config {file}",
    ),
    "device": _Kind("device.toml", "device.config:DeviceConfig", "device", (), "fleetfed.device run --config {file}"),
    "operator": _Kind("operator.toml", "sdk.client.control:OperatorConfig", "coordinator", _CLOUD, ""),
}
"""Services start in this order. A machine has only some roles' libraries, so each schema is imported on demand."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRecord:
    """``joined.json``: what a later `fleetfed join` needs to know without the invitation.

    Attributes:
        fleet, ca: As in the invitation. The pin is in hex.
        id, site, serial, settings: As in `ServiceFiles`.
        hardware, token: The board on which a device enrolled, and the hash of its token.
        tpm: Whether a device's key is sealed to the TPM.
        standby: Whether a coordinator waits until no other one runs.
    """

    fleet: str
    ca: str
    id: str
    site: str = ""
    serial: int = 0
    settings: str
    hardware: str = ""
    token: str = ""
    tpm: bool = False
    standby: bool = False


@dataclass(frozen=True, slots=True)
class LocalService:
    """A service on this machine: a key of `KINDS`, and an absolute directory that need not exist yet."""

    name: str
    directory: Path

    @property
    def config_file(self) -> Path:
        """The path of its configuration."""
        return self.directory / KINDS[self.name].file

    def record(self) -> JoinRecord | None:
        """Return how the service joined; None if it has not.

        Raises:
            StorageError: The record is corrupt.
        """
        path = self.directory / "joined.json"
        try:
            return config.build(JoinRecord, json.loads(path.read_bytes()), where=str(path))
        except FileNotFoundError:
            return None
        except (ValueError, ConfigError) as error:
            raise StorageError(f"{path} is corrupt: {error}. Restore it from a backup") from error

    def save_record(self, record: JoinRecord) -> None:
        """Replace the record."""
        write_atomic(
            self.directory / "joined.json", json.dumps(record, default=written_fields, indent=2).encode(), mode=0o600
        )

    def validate(self, table: dict[str, Any]) -> Any:
        """Return the service's configuration object for a table of settings.

        Raises:
            ConfigError: A setting is invalid, or the role's libraries are not installed.
        """
        kind = KINDS[self.name]
        extras.require(kind.extra, *kind.libraries, purpose=f"the {self.name}")
        if self.name == "device" and isinstance(broker := table.get("broker", {}), dict):
            # The hub assigns the real host.
            table = table | {"broker": {"host": "broker.invalid"} | broker}
        schema = pkgutil.resolve_name(f"fleetfed.{kind.schema}")
        return config.build(schema, table, where=kind.file, base=self.directory)

    def command(self) -> list[str]:
        """Return the command that runs the service."""
        words = (
            each.format(file=self.config_file, directory=self.directory) for each in KINDS[self.name].command.split()
        )
        record = self.record()
        return [sys.executable, "-P", "-m", *words, *(["--standby"] if record and record.standby else [])]

    def problem(self, pid: int | None = None) -> str:
        """Return why the service cannot work, or an empty string. With ``pid``, only that process's status counts."""
        state = self.directory / config.read(self.config_file).get("state", "state")
        # A device need not join the default task.
        paths = [*state.glob("status.json"), *(state.glob("tasks/*/status.json") if self.name == "device" else ())]
        status = max(map(health.read, paths), key=lambda each: each.get("updated", 0), default=None)
        if status is None or pid not in (None, status.get("pid")):
            return "it has not reported its status yet"
        if self.name != "device":
            return health.find_problem(status, now=unix_ms())
        from fleetfed.device.reporting.status import MAX_AGE

        return health.find_problem(status, now=unix_ms(), old=MAX_AGE)
