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
from fleetfed.shared.control.errors import CLOCK, CommandError
from fleetfed.shared.control.json_messages import MAX_REQUEST, JsonAnswer, JsonRequest
from fleetfed.shared.control.replies import RunSummary
from fleetfed.shared.control.tables import Reply, Table
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.config import prefixed
from fleetfed.shared.mqtt.message import Message
from fleetfed.shared.node.member_limits import MemberLimits
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire.envelope import MessageId
from fleetfed.shared.wire.messages import Request
from fleetfed.shared.wire.tasks import DEFAULT
from fleetfed.shared.wire.topics import MemberKind, MemberTopic, Verb, parse

_log = logging.getLogger(__name__)

_REMEMBERED: Final = 30 * 86_400_000
"""Milliseconds for which an id is remembered. The fleet's brokers queue a message for at most seven days."""
_KEY_BYTES: Final = 15
"""Signed requests choose their own keys of 16 bytes, so none can occupy that of another operator's JSON request."""

InTurn = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]
"""Runs a function after a task's earlier messages."""


@dataclass(kw_only=True)
class _JsonCall(Call):
    """A JSON request. ``way_back`` is the answer's packet without its payload."""

    asked: JsonRequest
    way_back: Outgoing

    def admit(self, *, changes: bool) -> Certificate | None:
        if not changes:
            return None
        if 0 < self.asked.expires < (now := self.context.clock()):
            raise CommandError(CLOCK, f"the request expired at {self.asked.expires}, and it is {now} (unix ms)")
        return JsonLogins(self.context).certificate(self.operator)

    def encode(self, outcome: Reply | CommandError) -> bytes:
        return _answer(self.asked.id, outcome)

    def send(self, response: bytes, *, repeated: bool = False) -> None:
        if repeated:
            response = json_messages.encode(json.loads(response) | {"repeated": True})
        self.context.outbox.send(replace(self.way_back, payload=response))


@dataclass
class JsonRequests:
    """The receiver of JSON requests for all tasks. The default task counts and answers those that reach no task."""

    _tasks: dict[str, tuple[CommandHandler, InTurn]] = field(default_factory=dict)
    _limits: MemberLimits = field(default_factory=MemberLimits)

    def add_task(self, handler: CommandHandler, in_turn: InTurn) -> None:
        """Serve the task of ``handler``."""
        self._tasks[handler.context.task or DEFAULT] = handler, in_turn

    async def message(self, message: Message) -> None:
        """Handle a packet. No content makes this raise."""
        context = self._tasks[DEFAULT][0].context
        try:
            topic = parse(message.topic)
            assert isinstance(topic, MemberTopic)
            if message.retain:
                # The broker delivers it at every connect, long after its id is forgotten.
                raise RemoteProtocolError(
                    RejectReason.REPLAYED, "the request is retained. Publish it without that flag"
                )
            self._limits.spend(topic, 1, context.clock())
            await self._request(topic.member, message)
        except RemoteProtocolError as error:
            context.rejected.add(error.reason)
            _log.warning("%s: message rejected: %s", message.topic, error, extra={"reason": str(error.reason)})

    async def _request(self, operator: str, message: Message) -> None:
        context = self._tasks[DEFAULT][0].context
        own = context.outbox.topics.down(MemberKind.OPERATOR, operator, Verb.JSON_RESPONSE)
        allowed = prefixed(context.config.broker.topic_prefix, own)
        # The coordinator may publish nearly everywhere, so a response topic must stay in the sender's own branch.
        wanted = re.fullmatch(re.escape(allowed) + r"(-[A-Za-z0-9_-]{1,48})?", message.response_topic or allowed)
        fits = len(message.correlation) <= MAX_REQUEST
        way_back = Outgoing(
            topic=own + (wanted[1] or "") if wanted else own,
            payload=b"",
            verbatim=True,
            correlation=message.correlation if fits else b"",
        )
        table: Table = {}
        try:
            table = json_messages.parse_object(message.payload)
            if not wanted:
                raise CommandError("invalid", f"the response topic must be {allowed} or {allowed}-NAME")
            if not fits:
                raise CommandError("invalid", f"the correlation data must not exceed {MAX_REQUEST} bytes")
            asked = json_messages.decode_request(table)
            if asked.task not in self._tasks:
                detail = f"the fleet has no task {asked.task!r}. Its tasks are: {', '.join(self._tasks)}"
                raise CommandError("no_such_task", detail)
        except CommandError as error:
            context.outbox.send(replace(way_back, payload=_answer(json_messages.id_of(table), error)))
            raise RemoteProtocolError(RejectReason.MALFORMED, error.detail) from error
        handler, in_turn = self._tasks[asked.task]
        call = _JsonCall(
            context=handler.context,
            operator=operator,
            request=Request(command=asked.command.value, arguments=asked.arguments()),
            key=MessageId(hashlib.sha256(f"{operator} {asked.command} {asked.id}".encode()).digest()[:_KEY_BYTES]),
            keep_until=context.clock() + _REMEMBERED,
            about={"via": "json", "request": asked.id},
            asked=asked,
            way_back=way_back,
        )
        await in_turn(partial(handler.execute, call))


def _answer(request: str, outcome: Reply | CommandError) -> bytes:
    if isinstance(outcome, CommandError):
        return json_messages.encode(JsonAnswer(ok=False, id=request, error=outcome.label, detail=outcome.detail))
    assert isinstance(outcome, RunSummary)
    return json_messages.encode(JsonAnswer(ok=True, id=request, result=outcome))
