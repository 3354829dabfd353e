"""Pass JSON requests from ``o/{operator}/up/json`` to the command handler of their task.

Only the broker vouches for the sender: its access list lets nobody else publish on that topic.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from fleetfed.cloud_coordinator.coordinator.control.call import Call
from fleetfed.cloud_coordinator.coordinator.control.handler import CommandHandler
from fleetfed.cloud_coordinator.coordinator.control.json_logins import JsonLogins
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.shared.control import json_messages
from fleetfed.shared.control.errors import CLOCK_ERROR_LABEL, CommandError
from fleetfed.shared.control.json_messages import MAX_REQUEST_BYTES, JsonAnswer, JsonRequest
from fleetfed.shared.control.replies import RunSummary
from fleetfed.shared.control.tables import Reply, Table
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.config import prefixed
from fleetfed.shared.mqtt.message import Message
from fleetfed.shared.node.member_limits import MemberLimits
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire.envelope import MessageId
from fleetfed.shared.wire.messages import Request
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME
from fleetfed.shared.wire.topics import MemberKind, MemberTopic, Verb, parse

_log = logging.getLogger(__name__)

_REQUEST_ID_RETENTION_MS: Final = 30 * 86_400_000
"""Brokers queue a message for up to seven days, so a request's id must be remembered for longer."""
_REQUEST_KEY_BYTES: Final = 15
"""The sender of a signed request chooses its 16-byte key. A shorter key for JSON requests cannot collide with it."""

RunInOrder = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]
"""Runs a function once the task has handled its earlier messages."""


@dataclass(kw_only=True)
class _JsonCall(Call):
    """A JSON request. ``reply_packet`` is the answer's packet without its payload."""

    json_request: JsonRequest
    reply_packet: Outgoing

    def admit(self, *, changes: bool) -> Certificate | None:
        if not changes:
            return None
        if 0 < self.json_request.expires < (now := self.context.clock()):
            raise CommandError(
                CLOCK_ERROR_LABEL, f"the request expired at {self.json_request.expires}, and it is {now} (unix ms)"
            )
        return JsonLogins(self.context).certificate(self.operator)

    def encode(self, outcome: Reply | CommandError) -> bytes:
        return _answer(self.json_request.id, outcome)

    def send(self, response: bytes, *, repeated: bool = False) -> None:
        if repeated:
            response = json_messages.encode(json.loads(response) | {"repeated": True})
        self.context.outbox.send(replace(self.reply_packet, payload=response))


@dataclass
class JsonRequests:
    """Receives the JSON requests of all tasks. The default task counts and answers invalid requests."""

    _tasks: dict[str, tuple[CommandHandler, RunInOrder]] = field(default_factory=dict)
    _limits: MemberLimits = field(default_factory=MemberLimits)

    def add_task(self, handler: CommandHandler, run_in_order: RunInOrder) -> None:
        """Serve the task of ``handler``."""
        self._tasks[handler.context.task or DEFAULT_TASK_NAME] = handler, run_in_order

    async def message(self, message: Message) -> None:
        """Handle a packet. This does not raise, whatever the packet contains."""
        context = self._tasks[DEFAULT_TASK_NAME][0].context
        try:
            topic = parse(message.topic)
            assert isinstance(topic, MemberTopic)
            if message.retain:
                # The broker would redeliver a retained request on every connect, long after its id is forgotten.
                raise RemoteProtocolError(
                    RejectReason.REPLAYED, "the request is retained. Publish it without that flag"
                )
            self._limits.spend(topic, 1, context.clock())
            await self._request(topic.member, message)
        except RemoteProtocolError as error:
            context.rejected.add(error.reason)
            _log.warning("%s: message rejected: %s", message.topic, error, extra={"reason": str(error.reason)})

    async def _request(self, operator: str, message: Message) -> None:
        context = self._tasks[DEFAULT_TASK_NAME][0].context
        default_topic = context.outbox.topics.down(MemberKind.OPERATOR, operator, Verb.JSON_RESPONSE)
        allowed = prefixed(context.config.broker.topic_prefix, default_topic)
        # The coordinator may publish nearly everywhere, so a response topic must be one of the sender's topics.
        topic_match = re.fullmatch(re.escape(allowed) + r"(-[A-Za-z0-9_-]{1,48})?", message.response_topic or allowed)
        correlation_fits = len(message.correlation) <= MAX_REQUEST_BYTES
        reply_packet = Outgoing(
            topic=default_topic + (topic_match[1] or "") if topic_match else default_topic,
            payload=b"",
            verbatim=True,
            correlation=message.correlation if correlation_fits else b"",
        )
        table: Table = {}
        try:
            table = json_messages.parse_object(message.payload)
            if not topic_match:
                raise CommandError("invalid", f"the response topic must be {allowed} or {allowed}-NAME")
            if not correlation_fits:
                raise CommandError("invalid", f"the correlation data must not exceed {MAX_REQUEST_BYTES} bytes")
            json_request = json_messages.decode_request(table)
            if json_request.task not in self._tasks:
                detail = f"the fleet has no task {json_request.task!r}. Its tasks are: {', '.join(self._tasks)}"
                raise CommandError("no_such_task", detail)
        except CommandError as error:
            context.outbox.send(replace(reply_packet, payload=_answer(json_messages.id_of(table), error)))
            raise RemoteProtocolError(RejectReason.MALFORMED, error.detail) from error
        handler, run_in_order = self._tasks[json_request.task]
        call = _JsonCall(
            context=handler.context,
            operator=operator,
            request=Request(command=json_request.command.value, arguments=json_request.arguments()),
            key=MessageId(
                hashlib.sha256(f"{operator} {json_request.command} {json_request.id}".encode()).digest()[
                    :_REQUEST_KEY_BYTES
                ]
            ),
            keep_until=context.clock() + _REQUEST_ID_RETENTION_MS,
            about={"via": "json", "request": json_request.id},
            json_request=json_request,
            reply_packet=reply_packet,
        )
        await run_in_order(partial(handler.execute, call))


def _answer(request: str, outcome: Reply | CommandError) -> bytes:
    if isinstance(outcome, CommandError):
        return json_messages.encode(JsonAnswer(ok=False, id=request, error=outcome.label, detail=outcome.detail))
    assert isinstance(outcome, RunSummary)
    return json_messages.encode(JsonAnswer(ok=True, id=request, result=outcome))
