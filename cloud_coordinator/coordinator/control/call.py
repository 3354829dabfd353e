"""A request on its way through the command handler, and the signed form of one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.tables import Reply, Table, to_table
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire.envelope import MessageId, MessageKind
from fleetfed.shared.wire.messages import Request, Response
from fleetfed.shared.wire.topics import MemberKind, Verb

_MAX_LIFETIME: Final = 24 * 3600 * 1000


@dataclass(kw_only=True)
class Call(ABC):
    """A request with its sender and the way back.

    Attributes:
        key: Identifies the request and its copies.
        keep_until: How long the response to a change is stored, in unix milliseconds.
        about: Additions to the audit log's entry.
    """

    context: Context
    operator: str
    request: Request
    key: MessageId
    keep_until: int
    about: Table = field(default_factory=dict)

    @abstractmethod
    def admit(self, *, changes: bool) -> Certificate | None:
        """Return the sender's certificate, or None for a query that is answered as a viewer's.

        Raises:
            CommandError: The request may not be executed.
        """

    @abstractmethod
    def encode(self, outcome: Reply | CommandError) -> bytes:
        """Return the response."""

    @abstractmethod
    def send(self, response: bytes, *, repeated: bool = False) -> None:
        """Send a response, which is a stored one if ``repeated``."""


@dataclass(kw_only=True)
class SignedCall(Call):
    """A request that ``sender`` has signed. Its response is kept until the request expires."""

    sender: Certificate

    def admit(self, *, changes: bool) -> Certificate:
        """Require that a change expires within a day, so that its stored response can be deleted."""
        if changes and (not self.keep_until or self.keep_until - self.context.clock() > _MAX_LIFETIME):
            raise CommandError("no_expiry", "a command that changes state must expire within 24 hours")
        return self.sender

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
    return context.signer.sign(MessageKind.RESPONSE, response, now=context.clock()).encode()
