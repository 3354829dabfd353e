"""Create the key directory of a fleet with a hub, and its first operator's configuration."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fleetfed.cli.keys.command import create_keys
from fleetfed.cloud_coordinator.authority import invitations
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.network import Network
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.operator_file import user_operator_file
from fleetfed.shared.system.files import write_atomic


@dataclass(frozen=True, slots=True, kw_only=True)
class NewFleet:
    """The fleet as the command line describes it.

    Attributes:
        hosts, port, broker: As for `invitations.issue_hub`.
        site: The site whose gateway runs on the hub; empty for none.
        model, batch_size, validation, encoding, processing: As for `read_inputs`.
        directory: Where ``keys/`` and ``operator.toml`` go; None for the user's configuration directory.
        key_settings: The values of `key_options`.
    """

    name: str
    hosts: tuple[str, ...]
    port: int
    broker: tuple[str, int]
    site: str
    model: str
    batch_size: int | None
    validation: Path | None
    directory: Path | None
    key_settings: dict[str, Any]
    encoding: str = ""
    processing: str = ""

    @property
    def hub_ports(self) -> dict[str, int]:
        """The TCP ports on which the hub listens, keyed by option name."""
        other_broker, broker_port = self.broker
        if other_broker:
            return {"--port": self.port}
        return {"--port": self.port, "--broker-port": broker_port}

    def operator_file(self) -> Path:
        """Return the path of ``operator.toml``. Its default depends on the current user."""
        return user_operator_file() if self.directory is None else self.directory / "operator.toml"

    def create_keys(self, keys: Path, inputs: dict[str, bytes]) -> Keyring:
        """Create a key directory, whose members are the coordinator, the operator, and then the hub's services.

        Raises:
            ConfigError: The directory has keys, or an option is invalid.
        """
        gateways = []
        if self.site:
            gateways.append(NewMember(id=f"g-{self.site}", role=MemberRole.GATEWAY, site=self.site).check())

        def issue_hub(keyring: Keyring) -> None:
            invitations.issue_hub(keyring, self.hosts, self.port, self.broker, now=unix_ms())
            keyring.issue(gateways, now=unix_ms())

        with tempfile.TemporaryDirectory() as temporary:
            for name, data in inputs.items():
                Path(temporary, name).write_bytes(data)
            model = Path(temporary, next(iter(inputs)))
            keyring, _ = create_keys(keys, self.name, model, issue_others=issue_hub, **self.key_settings)
        return keyring


def write_operator_file(keyring: Keyring, path: Path) -> None:
    """Write the first operator's configuration, next to the key directory."""
    operator = next(member for member in keyring.members if member.role is MemberRole.OPERATOR)
    settings = invitations.member_settings(operator, Network.load(keyring.directory))
    settings["identity"] = f"keys/identities/{operator.id}"
    write_atomic(path, toml_text.dumps(settings).encode())
