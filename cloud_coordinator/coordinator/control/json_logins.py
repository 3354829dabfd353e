"""The broker logins that may change a task's rounds with JSON requests.

A JSON request carries no certificate. So the signed command that allows a login stores a certificate for that login,
and every JSON request is checked against the stored certificate.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.storage.store import JSON_LOGIN_DOCUMENT_PREFIX
from fleetfed.shared.control.access import NOT_ALLOWED_LABEL, controls_fleet
from fleetfed.shared.control.commands import AllowJson, DenyJson
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import Empty
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.trust.certificates import Certificate


@dataclass
class JsonLogins:
    """The ``json.*`` commands, and the certificates that they store. Every method may raise `CommandError`."""

    context: Context

    def allow(self, command: AllowJson) -> Callable[[], Empty]:
        """Return the function that stores a login's certificate."""
        certificate = self._verify(command.certificate)
        if certificate.id != command.id or not controls_fleet(certificate):
            raise CommandError("invalid", f"the certificate does not make {command.id} an operator of the whole fleet")

        def apply() -> Empty:
            self.context.store.put_document(JSON_LOGIN_DOCUMENT_PREFIX + command.id, command.certificate)
            return Empty()

        return apply

    def deny(self, command: DenyJson) -> Callable[[], Empty]:
        """Return the function that deletes a login's certificate."""
        if self.context.store.document(JSON_LOGIN_DOCUMENT_PREFIX + command.id) is None:
            raise CommandError("no_such_login", f"{command.id} has no permission to withdraw. Check the id and --task.")

        def apply() -> Empty:
            self.context.store.delete_document(JSON_LOGIN_DOCUMENT_PREFIX + command.id)
            return Empty()

        return apply

    def certificate(self, login: str) -> Certificate:
        """Return the certificate of an allowed login, unless it has expired or is revoked."""
        if (stored := self.context.store.document(JSON_LOGIN_DOCUMENT_PREFIX + login)) is None:
            option = f" --task {self.context.task}" if self.context.task else ""
            raise CommandError(
                NOT_ALLOWED_LABEL,
                f"{login} may not change rounds with JSON requests. An operator of the whole fleet allows that for "
                f"its own login with `fleetfed round allow-json{option}`.",
            )
        return self._verify(stored)

    def _verify(self, certificate: bytes) -> Certificate:
        try:
            return self.context.verifier.certificate(certificate, now=self.context.clock())
        except RemoteProtocolError as error:
            remedy = "Run `fleetfed round allow-json` with a valid identity."
            raise CommandError(error.reason.value, f"{error.detail}. {remedy}") from error
