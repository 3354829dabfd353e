"""The state of an operator's request while the command handler processes it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.storage.store import RESTORE_TIME_DOCUMENT
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.errors import CLOCK_ERROR_LABEL, CommandError
from fleetfed.shared.control.tables import Reply, Table, to_table
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire.envelope import MessageId, MessageKind
from fleetfed.shared.wire.messages import Request, Response
from fleetfed.shared.wire.topics import MemberKind, Verb

_MAX_COMMAND_LIFETIME_MS: Final = 24 * 3600 * 1000


@dataclass(kw_only=True)
class Call(ABC):
    """A request, its sender, and the means to respond to it.

    Attributes:
        key: The id of the request. A resent request has the same id.
        keep_until: When the stored response to a state-changing command may be deleted, in unix milliseconds.
        about: Extra fields for the request's entry in the audit log.
    """

    context: Context
    operator: str
    request: Request
    key: MessageId
    keep_until: Milliseconds
    about: Table = field(default_factory=dict)

    @abstractmethod
    def admit(self, *, changes: bool) -> Certificate | None:
        """Return the sender's certificate, or None for a query that gets only a viewer's permissions.

        Raises:
            CommandError: The request may not be executed.
        """

    @abstractmethod
    def encode(self, outcome: Reply | CommandError) -> bytes:
        """Return the response."""

    @abstractmethod
    def send(self, response: bytes, *, repeated: bool = False) -> None:
        """Send a response. ``repeated`` means that it is the stored response to an earlier copy of the request."""


@dataclass(kw_only=True)
class SignedCall(Call):
    """A request that ``sender`` signed at ``issued_at`` (unix milliseconds). Its response is kept until it expires."""

    sender: Certificate
    issued_at: Milliseconds

    def admit(self, *, changes: bool) -> Certificate:
        """Reject a state-changing command unless it expires within a day and was signed after the last restore."""
        if changes and (not self.keep_until or self.keep_until - self.context.clock() > _MAX_COMMAND_LIFETIME_MS):
            raise CommandError("no_expiry", "a command that changes state must expire within 24 hours")
        if changes and self._predates_restore():
            raise CommandError(
                CLOCK_ERROR_LABEL, "the command was signed before the coordinator was restored. Send it again."
            )
        return self.sender

    def _predates_restore(self) -> bool:
        """Return whether a restore may have erased the response that would show this request to be a replay."""
        stored = self.context.store.document(RESTORE_TIME_DOCUMENT)
        if stored is None:
            return False
        restored_at = int.from_bytes(stored, "big")
        # A clock that was ahead during the restore must not lock the operators out.
        return self.issued_at < restored_at <= self.context.clock()

    def encode(self, outcome: Reply | CommandError) -> bytes:
        """Return the signed response."""
        return sign_response(self.context, self.key, outcome)

    def send(self, response: bytes, *, repeated: bool = False) -> None:
        """Send a response on the operator's topic."""
        self.context.outbox.send_to(MemberKind.OPERATOR, self.operator, Verb.RESPONSE, response)


def sign_response(context: Context, request: MessageId, outcome: Reply | CommandError) -> bytes:
    """Return the signed response to a request."""
    if isinstance(outcome, CommandError):
        response = Response(request=request, error=outcome.label, detail=outcome.detail[:2000])
    else:
        response = Response(request=request, result=to_table(outcome))
    response = replace(response, revocations=context.verifier.list_version)
    return context.signer.sign(MessageKind.RESPONSE, response, now=context.clock()).encode()
