"""An operator's commands to the hub: invite, list and lock out devices, and update the authority's files."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from pathlib import Path

from fleetfed.cloud_coordinator.authority.enrollment.authority import public_files
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of, revocations_for_devices
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.mqtt.tls import TlsFiles, client_context
from fleetfed.shared.node.hub_client import TIMEOUT_SECONDS, HubClient
from fleetfed.shared.trust.identity import TLS_DIRECTORY
from fleetfed.shared.trust.invitation import Invitation, pin, trust_pin
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.admission import AdmittedDevice, Grant
from fleetfed.shared.wire.hub import FindDevices, HubOperation, HubReply, ImportAuthority, InviteDevices


class Hub:
    """The hub that an ``operator.toml`` names.

    Args:
        operator: The file, or its content.
        timeout: Seconds for each network operation.

    Attributes:
        url: The hub's URL.
        identity: The operator's identity.
        ca: The CA certificate that servers are verified with, in PEM.

    Raises:
        ConfigError: The file or the identity is invalid, or the file names no hub.
    """

    def __init__(self, operator: Path | OperatorConfig, *, timeout: float = TIMEOUT_SECONDS) -> None:
        config = operator if isinstance(operator, OperatorConfig) else OperatorConfig.load(operator)
        if not config.hub:
            raise ConfigError(f"{operator} has no `hub` setting. Add a hub to the fleet with `fleetfed invite hub`")
        tls = config.identity / TLS_DIRECTORY
        context = client_context(TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem"))
        self.url, self.identity, self.ca = config.hub, config.load_identity(), (tls / "ca.pem").read_bytes()
        self._client = HubClient(config.hub, context, config.broker, timeout)

    @classmethod
    def find(cls, operator: Path | None) -> Hub | None:
        """Return the hub; None if there is no ``operator.toml``, or if it names no hub."""
        return cls(operator) if operator is not None and OperatorConfig.load(operator).hub else None

    def ask(self, operation: HubOperation, key: SigningKey | None = None) -> HubReply:
        """Send a command, signed with ``key`` or else with the operator's key.

        Raises:
            ConfigError: An argument is invalid.
            CommandFailedError: The signer may not give the command.
            NoAnswerError: The hub did not answer.
        """
        try:
            return self._client.ask(operation, key or self.identity.key, self.identity.encoded_certificate)
        except RemoteProtocolError as error:
            raise CommandFailedError(f"the hub rejected the command: {error}") from error

    def invite(
        self,
        keyring: Keyring,
        secret: bytes,
        grant: Grant,
        *,
        uses: int,
        lifetime: Milliseconds,
        spent: int | None,
        now: Milliseconds,
    ) -> Invitation:
        """Register a grant from `admissions.invite`, and return the devices' invitation. Raises like `ask`.

        ``uses``, ``lifetime`` and ``spent`` are as in `InviteDevices`. ``now`` is in Unix milliseconds.
        """
        owners = owners_of(keyring)
        root = owners.roots[-1]
        operation = InviteDevices(
            grant=grant,
            uses=uses,
            lifetime=lifetime,
            spent=spent,
            root=root,
            bundle=owners.bundle(),
            revocations=revocations_for_devices(keyring),
        )
        self.ask(operation, keyring.signing_key)
        return Invitation(
            fleet=keyring.fleet,
            ca=pin(self.ca),
            expires=now + lifetime,
            hub=self.url,
            token=base64.urlsafe_b64encode(secret).decode().rstrip("="),
            root=trust_pin(keyring.authority_key, root, operation.bundle, operation.revocations),
        )

    def admitted(self, keyring: Keyring, names: Sequence[str]) -> tuple[AdmittedDevice, ...]:
        """Return the enrolled devices with these IDs, verified with the authority's key. Raises like `ask`."""
        if not names:
            return ()
        reported = self.ask(FindDevices(names=tuple(names))).admitted
        admissions.check_reported(keyring, names, reported)
        return reported

    def update(self, keyring: Keyring) -> None:
        """Send the key directory's public files, from which the hub builds the access lists. Raises like `ask`."""
        self.ask(ImportAuthority(files=public_files(keyring)), keyring.signing_key)
