"""Execute operators' requests, signed or JSON, and answer them.

A command that changes something is executed once per message id. Its response is stored in the same transaction as its
effect, and a repeated request gets the stored response. A rejection is stored too.

Whether executed or rejected, such a command is written to the audit log before the response is sent. An upload changes
nothing until it is published, so its parts get no stored response and no audit entry.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Any

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.control.call import Call, SignedCall, sign_response
from fleetfed.cloud_coordinator.coordinator.control.dispatch import Dispatcher
from fleetfed.cloud_coordinator.coordinator.engine.redaction import without_counts
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.shared_state import SharedState
from fleetfed.shared.audit.log import AuditEntry
from fleetfed.shared.control.access import NOT_ALLOWED_LABEL, check_access, controls_fleet
from fleetfed.shared.control.commands import OPERATIONS, Change, GetStatus, Operation, PublishRevocations, Query
from fleetfed.shared.control.errors import CLOCK_ERROR_LABEL, UNKNOWN_COMMAND_LABEL, CommandError
from fleetfed.shared.control.tables import Reply
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, UnreadableStateError
from fleetfed.shared.mqtt.profiles import QUOTAS
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader, parse_header
from fleetfed.shared.wire.messages import Command, Request
from fleetfed.shared.wire.topics import MemberKind, Verb

_log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class CommandHandler:
    """Verifies requests, checks the sender's role, protects against replays, and sends the responses.

    Attributes:
        dispatcher: Executes the commands.
    """

    context: Context
    dispatcher: Dispatcher
    fleet: KnownFleet
    shared: SharedState

    async def request(self, operator: str, message: bytes) -> None:
        """Handle a signed request that arrived on ``operator``'s topic, and send the response.

        Raises:
            RemoteProtocolError: The request cannot be verified.
        """
        request, header, sender = self._open(operator, message)
        call = SignedCall(
            context=self.context,
            operator=operator,
            request=request,
            key=header.fields.message_id,
            keep_until=header.fields.expires_at,
            sender=sender,
            issued_at=header.fields.issued_at,
        )
        await self.execute(call)

    async def execute(self, call: Call) -> None:
        """Execute or reject a request, unless it was answered before, and send the response."""
        request = call.request
        if (stored := self.context.store.response(call.key)) is not None:
            call.send(stored, repeated=True)
            return
        # An unknown command may change state in a later FleetFed version, so it gets the same replay protection.
        kind = OPERATIONS.get(request.command, Change)
        try:
            sender = call.admit(changes=issubclass(kind, Change))
            command = _decode(request)
            if sender is None:
                assert isinstance(command, GetStatus)
            else:
                check_access(sender, command, self._site_of, self.dispatcher.quarantine.is_withdrawn)
            # Without a readable revocation list, the sender may be revoked, so nearly all commands are rejected. A new
            # list is safe to accept, because the authority has signed it.
            problem = self.shared.revocation_problem
            if problem and not isinstance(command, GetStatus | PublishRevocations):
                raise CommandError(RejectReason.UNKNOWN_VERSION.value, problem)
            if isinstance(command, Change):
                await self._change(call, command)
            else:
                reply = await self._answer(command, call.operator)
                sees_counts = sender and controls_fleet(sender) and not problem
                call.send(self._success(call, reply if sees_counts else without_counts(reply)))
        except (CommandError, ConfigError) as error:
            rejection = error if isinstance(error, CommandError) else CommandError("invalid", str(error))
            response = call.encode(rejection)
            # Store the rejection, so that a replay cannot succeed later. After a `storage` error, that write could fail
            # too.
            if issubclass(kind, Change) and rejection.label not in ("no_expiry", "storage"):
                with self.context.outbox.transaction():
                    self._store(call, response)
            # A denied status request is not logged, because key publishers send one before each revocation
            # (`ControlClient.revocations`).
            if not issubclass(kind, Query) or (rejection.label == NOT_ALLOWED_LABEL and kind is not GetStatus):
                self._log(call, request, rejected=rejection.label)
            call.send(response)

    async def _answer(self, command: Operation[Any], operator: str) -> Reply:
        try:
            return await self.dispatcher.answer(command, operator)
        except UnreadableStateError as error:
            raise CommandError(RejectReason.UNKNOWN_VERSION.value, str(error)) from error

    def _site_of(self, device: str) -> str | None:
        """Return the certified site of a device's last counted update, or else the site that a gateway reports."""
        # Prefer the certified site: a gateway can list any device, and presence messages are not signed.
        record = self.context.store.device(device)
        return record.site if record is not None else self.fleet.site_of(device)

    def _open(self, operator: str, message: bytes) -> tuple[Request, SignedHeader, Certificate]:
        if len(message) > limits.MAX_SMALL_MESSAGE_BYTES:
            raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the request is too large ({len(message)} bytes)")
        try:
            return self.context.verifier.open(
                message, Request, kind=MessageKind.REQUEST, now=self.context.clock(), sender=operator
            )
        except RemoteProtocolError as error:
            if error.reason is RejectReason.EXPIRED:
                # The request is valid but expired, so tell the operator. Their clock is behind, or delivery was slow.
                header = parse_header(message)
                stored = self.context.store.response(header.fields.message_id)
                response = stored or sign_response(
                    self.context, header.fields.message_id, CommandError(CLOCK_ERROR_LABEL, error.detail)
                )
                self.context.outbox.send_to(MemberKind.OPERATOR, operator, Verb.RESPONSE, response)
            raise

    async def _change(self, call: Call, command: Change[Any]) -> None:
        request = call.request
        apply = await self.dispatcher.prepare(command, call.operator)
        revoked_before = self.context.verifier.revocations
        with self.context.outbox.transaction():
            response = self._success(call, apply())
            self._store(call, response)
            revoked = self.context.verifier.revocations
            if revoked is not revoked_before:
                # A reader of the log needs the added entries, not the signed list.
                added: dict[str, Any] = {"revoked": sorted({*revoked.serials} - {*revoked_before.serials})}
                if devices := sorted({*revoked.devices} - {*revoked_before.devices}):
                    added["devices"] = devices
                request = replace(request, arguments=added)
            self._log(call, request)
            self.shared.record_decisions(self.dispatcher.releases.registry, by_operator=True)
        self.shared.refresh_tasks()
        _log.info("%s: %s", call.operator, request.command)
        call.send(response)

    def _store(self, call: Call, response: bytes) -> None:
        """Store the response, so that a repeated request gets it again."""
        self.context.store.add_response(
            call.key, operator=call.operator, expires=call.keep_until, response=response, now=self.context.clock()
        )

    def _log(self, call: Call, request: Request, *, rejected: str = "") -> None:
        about = request.arguments | call.about | ({"task": self.context.task} if self.context.task else {})
        if request.command == Command.DATA_QUERY and isinstance(query := about.get("query"), dict):
            # Omit the histogram's range: it reveals the feature's mean and variance, and viewers can read the log.
            about = about | {"query": {name: value for name, value in query.items() if name not in ("low", "high")}}
        self.shared.write_audit(AuditEntry(who=call.operator, what=request.command, about=about, rejected=rejected))

    def _success(self, call: Call, reply: Reply) -> bytes:
        response = call.encode(reply)
        profile = self.context.config.broker.profile
        if len(response) > (largest := QUOTAS[profile].message):
            detail = f"the response has {len(response)} bytes, but profile {profile} allows {largest}"
            return call.encode(CommandError(RejectReason.TOO_LARGE.value, f"{detail}. Request fewer rows."))
        return response


def _decode(request: Request) -> Operation[Any]:
    if request.command not in OPERATIONS:
        raise CommandError(UNKNOWN_COMMAND_LABEL, f"the command {request.command} is unknown. Upgrade the coordinator.")
    return OPERATIONS[request.command].from_arguments(request.arguments)
