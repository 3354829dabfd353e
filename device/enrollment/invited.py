"""Enroll a device with an invitation. The identity is built in a sibling directory, and moved when complete."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from fleetfed.device.enrollment.commands import explain_rejection
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.device.enrollment.enroll import accept_answer, first_request, send
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.mqtt.network import ProxyConfig
from fleetfed.shared.node.hub_client import fetch_ca
from fleetfed.shared.system.files import DISK, write_atomic
from fleetfed.shared.trust.device_names import safe_name
from fleetfed.shared.trust.identity import FLEET_FILE, TLS_DIRECTORY
from fleetfed.shared.trust.invitation import Invitation
from fleetfed.shared.wire.enrollment import Purpose


class InvitedDevice:
    """One enrollment. Every step can be repeated after a crash without using the invitation a second time.

    Args:
        identity: The identity directory. An existing one is replaced.
        invitation: A device's invitation.
        hardware: The name of the board; empty to detect it.
        name: The name that operators see; empty to withhold it.
        seal: Whether to seal the signing key to the TPM.
        check: Called with the completed identity's directory. It raises `ConfigError` to reject that identity.
    """

    def __init__(
        self,
        identity: Path,
        invitation: Invitation,
        *,
        hardware: str = "",
        name: str = "",
        seal: bool = False,
        check: Callable[[Path], object] | None = None,
    ) -> None:
        self._identity, self._staged = identity, identity.with_name(f"{identity.name}.new")
        self._invitation = invitation
        self._seal = seal
        self._check = check
        self._config = EnrollmentConfig(url=invitation.hub, hardware=hardware, name=safe_name(name))

    def enroll(self, via: ProxyConfig | None = None) -> None:
        """Get the identity from the hub.

        Raises:
            ConfigError: The hub belongs to another fleet, or rejects the request. No keys remain.
            NotReachedError: The hub did not answer.
        """
        if (self._staged / FLEET_FILE).exists():
            self._activate()
            return
        ca = fetch_ca(self._invitation.hub, self._invitation.ca, via=via)
        request = self.request()
        ca_file = self._staged / TLS_DIRECTORY / "ca.pem"
        write_atomic(ca_file, ca)
        try:
            self.accept(send(self._invitation.hub, Purpose.ENROLL, request, ca=ca_file, via=via))
        except RemoteProtocolError as error:
            shutil.rmtree(self._staged)
            raise explain_rejection(error) from error

    def request(self) -> bytes:
        """Generate the keys, and return the request for the hub. The errors are those of `first_request`."""
        token = self._invitation.token
        return first_request(self._staged, token, config=self._config, now=unix_ms(), seal=self._seal)

    def accept(self, answer: bytes) -> None:
        """Complete the identity with the hub's answer. The errors are those of `accept_answer`."""
        if not (self._staged / FLEET_FILE).exists():
            accept_answer(self._staged, answer, self._invitation)
        self._activate()

    def _activate(self) -> None:
        try:
            if self._check is not None:
                self._check(self._staged)
        except ConfigError:
            shutil.rmtree(self._staged)
            raise
        if self._identity.exists():
            (self._identity / FLEET_FILE).unlink(missing_ok=True)
            shutil.rmtree(self._identity)
        self._staged.rename(self._identity)
        DISK.sync(self._identity.parent)
