"""Track helpers: their presence, their signed keys, and the masks that they have been asked for."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.outbox import Outbox
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.masking import MAX_HELPER_KEY, SEALED_BOX, SealKey, suite_of
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.topics import MemberKind, Verb

_log = logging.getLogger(__name__)

_RETRY_FIRST: Final = 2_000
_RETRY_MOST: Final = 60_000
"""Shortest and longest time in milliseconds until a helper is asked again."""
_MAX_HELPERS: Final = 16
"""Most helpers that are tracked: presence is unsigned, so anybody with access could invent more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HelperKey:
    """A helper's latest signed key.

    Attributes:
        helper: Its id.
        message: The `SealKey` message, byte for byte.
        order: Time and sequence number of the message; the newer key has the larger one.
        expires: Unix milliseconds, or 0.
        suite: The cipher suite of the key.
    """

    helper: str
    message: bytes
    order: tuple[int, int]
    expires: int
    suite: int = SEALED_BOX

    def lasts(self, until: int) -> bool:
        """Return whether the key is valid until this time, in unix milliseconds."""
        return not self.expires or self.expires >= until


@dataclass(slots=True, kw_only=True)
class _Question:
    """A request for the masks of one gateway's devices, which is repeated until the helper answers.

    Attributes:
        helper: Its id.
        request: The signed `MaskRequest`.
        due: When to send it again, in unix milliseconds.
        attempts: How often it was sent since the helper was last known to be connected.
    """

    helper: str
    request: SignedMessage
    due: int = 0
    attempts: int = 0


class Helpers:
    """The presence, latest key and pending requests of each helper.

    Args:
        verifier: Verifies the helpers' keys.
        outbox: Sends the requests.
        chunk: The largest chunk of a request, in bytes.
        wake: Called when `next_deadline` may have moved.
    """

    def __init__(self, verifier: Verifier, outbox: Outbox, *, chunk: int, wake: Callable[[], None]) -> None:
        self._chunk = chunk
        self._verifier = verifier
        self._outbox = outbox
        self._wake = wake
        self._questions: dict[str, _Question] = {}
        self._presences: dict[str, Presence] = {}
        self._keys: dict[str, HelperKey] = {}

    def update_presence(self, helper: str, presence: Presence | None, now: int) -> bool:
        """Record a helper's presence, None for a cleared one; return whether anything changed.

        A helper that is ready again may have missed requests, so they are repeated at once.
        """
        before = self._presences.get(helper)
        if presence is None:
            return self._presences.pop(helper, None) is not None
        if before is None and len(self._presences) >= _MAX_HELPERS:
            return False
        if presence.is_stale_will(before) or presence == before:
            return False
        self._presences[helper] = presence
        if presence.state is MemberState.READY:
            for gateway, question in self._questions.items():
                question.attempts = 0
                self._ask(gateway, question, now)
        return True

    def update_key(self, helper: str, message: bytes, *, now: int) -> bool:
        """Verify and record a helper's key; return whether anything changed.

        Raises:
            RemoteProtocolError: The first check that fails.
        """
        if not message:
            return self._keys.pop(helper, None) is not None
        if len(message) > MAX_HELPER_KEY:
            detail = f"the key has {len(message)} bytes, but the limit is {MAX_HELPER_KEY}"
            raise RemoteProtocolError(RejectReason.TOO_LARGE, detail)
        body, header, _ = self._verifier.open(message, SealKey, kind=MessageKind.SEAL_KEY, now=now, sender=helper)
        if body.helper != helper:
            raise RemoteProtocolError(RejectReason.WRONG_SENDER, f"{helper} sent a key that belongs to {body.helper}")
        key = HelperKey(
            helper=helper,
            message=message,
            order=(header.fields.issued_at, header.fields.sequence),
            expires=header.fields.expires_at,
            suite=suite_of(body.seal_key),
        )
        before = self._keys.get(helper)
        if before is not None and key.order <= before.order:
            if key.message == before.message:
                return False
            raise RemoteProtocolError(RejectReason.REPLAYED, f"{helper} sent a key that is older than its current one")
        self._keys[helper] = key
        return True

    def latest_key(self, *, now: int, until: int, suite: int = SEALED_BOX) -> HelperKey | None:
        """Return the latest key of a ready helper that has this suite and stays valid until then, or None."""
        found = [
            key for key in self._ready_keys() if key.suite == suite and key.lasts(until) and self._trusted(key, now)
        ]
        return max(found, key=lambda key: key.order, default=None)

    @property
    def ready(self) -> bool:
        """Whether a helper with a key is ready; the key may be too old for the next round."""
        return bool(self._ready_keys())

    def _ready_keys(self) -> list[HelperKey]:
        return [
            key
            for name, key in sorted(self._keys.items())
            if name in self._presences and self._presences[name].state is MemberState.READY
        ]

    def _trusted(self, key: HelperKey, now: int) -> bool:
        try:
            self._verifier.certificate(parse_header(key.message).certificate, now=now)
        except RemoteProtocolError:
            return False
        return True

    # --- Questions ----------------------------------------------------------------------------------------------------

    @property
    def asked(self) -> list[str]:
        """Gateways whose reveals wait for masks."""
        return sorted(self._questions)

    def ask(self, helper: str, gateway: str, request: SignedMessage, now: int) -> None:
        """Ask for the masks of a gateway's devices until `answered` or `stop_asking`."""
        self._questions[gateway] = _Question(helper=helper, request=request)
        self._ask(gateway, self._questions[gateway], now)
        self._wake()

    def answered(self, gateway: str) -> None:
        """Record that the helper has answered for a gateway."""
        del self._questions[gateway]

    def stop_asking(self) -> None:
        """Drop all pending requests at the end of the round."""
        self._questions.clear()

    def next_deadline(self) -> int | None:
        """Return when to call `timer`, in unix milliseconds, or None."""
        return min((question.due for question in self._questions.values()), default=None)

    def timer(self, now: int) -> None:
        """Retry the requests that were not answered in time."""
        for gateway, question in self._questions.items():
            # If the clock was set back, the stored time would come much too late.
            if now >= question.due or question.due - now > _RETRY_MOST + _transfer_time(question):
                self._ask(gateway, question, now)

    def _ask(self, gateway: str, question: _Question, now: int) -> None:
        for frame in split(question.request.id, question.request.encode(), chunk=self._chunk):
            self._outbox.send_to(MemberKind.HELPER, question.helper, Verb.ASK, frame)
        question.due = now + min(_RETRY_FIRST << min(question.attempts, 10), _RETRY_MOST) + _transfer_time(question)
        question.attempts += 1
        if question.attempts > 1:
            _log.warning("%s has not sent the masks for %s, so the request was repeated", question.helper, gateway)


def _transfer_time(question: _Question) -> int:
    """Return how long a request may be in transit on the helper's link, in milliseconds. This cannot be observed."""
    return round(1000 * limits.transfer_seconds(len(question.request.body)))
