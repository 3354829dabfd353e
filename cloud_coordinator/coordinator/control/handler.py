"""Answer operators' signed requests on ``o/{operator}/up/req`` with responses on ``o/{operator}/dn/res``.

A command that changes something is executed once per message id. Its response is stored in the same transaction as its
effect, and a repeated request gets the stored response. A rejection is stored too. Such a request must expire within a
day, so that its stored response can be deleted.

These commands are in the audit log, executed or rejected, before their sender gets the response. An upload changes
nothing until it is published, so its parts are neither stored with their responses nor logged.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Any, Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.control.dispatch import Dispatcher
from fleetfed.cloud_coordinator.coordinator.engine.redaction import without_counts
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.shared_state import SharedState
from fleetfed.shared.audit.log import AuditEntry
from fleetfed.shared.control.access import NOT_ALLOWED, check_access, controls_fleet
from fleetfed.shared.control.commands import OPERATIONS, Change, GetStatus, Operation, Query
from fleetfed.shared.control.errors import CLOCK, UNKNOWN_COMMAND, CommandError
from fleetfed.shared.control.tables import Reply, to_table
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.profiles import QUOTAS
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader, parse_header
from fleetfed.shared.wire.messages import Command, Request, Response
from fleetfed.shared.wire.topics import MemberKind, Verb

_log = logging.getLogger(__name__)

_MAX_LIFETIME: Final = 24 * 3600 * 1000


@dataclass(kw_only=True)
class CommandHandler:
    """Verifies requests, checks the sender's role, protects against replays, and signs the responses.

    Attributes:
        dispatcher: Executes the commands.
    """

    context: Context
    dispatcher: Dispatcher
    fleet: KnownFleet
    shared: SharedState

    async def request(self, operator: str, message: bytes) -> None:
        """Handle a request that arrived on ``operator``'s topic, and send the response.

        Raises:
            RemoteProtocolError: The request cannot be verified.
        """
        request, header, sender = self._open(operator, message)
        stored = self.context.store.response(header.fields.message_id)
        if stored is not None:
            self._send(operator, stored)
            return
        # An unknown command may be one that changes something in a later version, so it gets the same protection.
        kind = OPERATIONS.get(request.command, Change)
        try:
            if issubclass(kind, Change):
                self._check_expiry(header)
            command = _decode(request)
            check_access(sender, command, self.fleet.site_of, self.dispatcher.quarantine.is_withdrawn)
            if isinstance(command, Change):
                await self._change(operator, request, header, command)
            else:
                reply = await self.dispatcher.answer(command, operator)
                self._send(operator, self._success(header, reply if controls_fleet(sender) else without_counts(reply)))
        except (CommandError, ConfigError) as error:
            rejection = error if isinstance(error, CommandError) else CommandError("invalid", str(error))
            response = self._failure(header, rejection.label, rejection.detail)
            # A copy of a rejected request must not succeed later. After `storage`, a write could fail too.
            if issubclass(kind, Change) and rejection.label not in ("no_expiry", "storage"):
                with self.context.outbox.transaction():
                    self._store(operator, header, response)
            # A key publisher asks for the status before each revocation, see `ControlClient.revocations`.
            if not issubclass(kind, Query) or (rejection.label == NOT_ALLOWED and kind is not GetStatus):
                self._log(operator, request, rejected=rejection.label)
            self._send(operator, response)

    def _open(self, operator: str, message: bytes) -> tuple[Request, SignedHeader, Certificate]:
        if len(message) > limits.MAX_SMALL_MESSAGE:
            raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the request is too large ({len(message)} bytes)")
        try:
            return self.context.verifier.open(
                message, Request, kind=MessageKind.REQUEST, now=self.context.clock(), sender=operator
            )
        except RemoteProtocolError as error:
            if error.reason is RejectReason.EXPIRED:
                # Only its age is wrong: the operator's clock is behind, or the message was delivered too late.
                header = parse_header(message)
                stored = self.context.store.response(header.fields.message_id)
                self._send(operator, stored or self._failure(header, CLOCK, error.detail))
            raise

    def _check_expiry(self, header: SignedHeader) -> None:
        if not header.fields.expires_at or header.fields.expires_at - self.context.clock() > _MAX_LIFETIME:
            raise CommandError("no_expiry", "a command that changes state must expire within 24 hours")

    async def _change(self, operator: str, request: Request, header: SignedHeader, command: Change[Any]) -> None:
        apply = await self.dispatcher.prepare(command, operator)
        revoked_before = self.context.verifier.revocations.serials
        with self.context.outbox.transaction():
            response = self._success(header, apply())
            self._store(operator, header, response)
            revoked = self.context.verifier.revocations.serials
            if revoked is not revoked_before:
                # A reader of the log needs the added serial numbers, not the signed list.
                request = replace(request, arguments={"revoked": sorted({*revoked} - {*revoked_before})})
            self._log(operator, request)
        self.shared.refresh_tasks()
        _log.info("%s: %s", operator, request.command)
        self._send(operator, response)

    def _store(self, operator: str, header: SignedHeader, response: bytes) -> None:
        """Keep the response for copies of the request, until the request expires."""
        fields, now = header.fields, self.context.clock()
        self.context.store.answer(
            fields.message_id, operator=operator, expires=fields.expires_at, response=response, now=now
        )

    def _log(self, operator: str, request: Request, *, rejected: str = "") -> None:
        about = request.arguments | {"task": self.context.task} if self.context.task else request.arguments
        if request.command == Command.DATA_QUERY and isinstance(query := about.get("query"), dict):
            # Viewers read the log, and the range of a histogram reveals the feature's mean and variance.
            about = about | {"query": {name: value for name, value in query.items() if name not in ("low", "high")}}
        self.shared.write_audit(AuditEntry(who=operator, what=request.command, about=about, rejected=rejected))

    def _success(self, header: SignedHeader, reply: Reply) -> bytes:
        signed = self._sign(Response(request=header.fields.message_id, result=to_table(reply)))
        profile = self.context.config.broker.profile
        if len(signed) > (largest := QUOTAS[profile].message):
            detail = f"the response has {len(signed)} bytes, but profile {profile} allows {largest}"
            return self._failure(header, RejectReason.TOO_LARGE.value, f"{detail}. Request fewer rows.")
        return signed

    def _failure(self, header: SignedHeader, label: str, detail: str) -> bytes:
        return self._sign(Response(request=header.fields.message_id, error=label, detail=detail[:2000]))

    def _sign(self, response: Response) -> bytes:
        return self.context.signer.sign(MessageKind.RESPONSE, response, now=self.context.clock()).encode()

    def _send(self, operator: str, response: bytes) -> None:
        self.context.outbox.send_to(MemberKind.OPERATOR, operator, Verb.RESPONSE, response)


def _decode(request: Request) -> Operation[Any]:
    if request.command not in OPERATIONS:
        raise CommandError(UNKNOWN_COMMAND, f"the command {request.command} is unknown. Upgrade the coordinator.")
    return OPERATIONS[request.command].from_arguments(request.arguments)
