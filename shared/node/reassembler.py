"""Reassemble the chunks of many members into verified messages, in bounded memory.

The first chunk has the whole header, which is verified and admitted before memory is reserved for the body. Each member
can send one message at a time. All incomplete messages share a memory budget. Once it is used up, new messages are
rejected as `OVERLOADED`, and their senders try again later.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import Assembler, parse_inquiry
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader

STALE_MESSAGE_MS: Final = 60_000 + round(1000 * limits.transfer_seconds(limits.CHUNK_DATA_BYTES))
"""An incomplete message that gets no chunk for this long may be dropped to make room."""

Admit = Callable[[SignedHeader, Certificate, int], bool]
"""Takes header, certificate and time. Returns False if this same message was accepted before; raises
`RemoteProtocolError` to reject it."""


@dataclass(frozen=True, slots=True)
class CompleteMessage:
    """A whole message whose header was admitted; the body's hash is not yet checked."""

    header: SignedHeader
    body: memoryview
    certificate: Certificate


@dataclass(frozen=True, slots=True)
class RepeatedMessage:
    """The first chunk of a message that was accepted before, or an inquiry about it."""

    header: SignedHeader


@dataclass(frozen=True, slots=True)
class IncompleteMessage:
    """An inquiry about a message that would be admitted. The message's first ``received_bytes`` have arrived."""

    header: SignedHeader
    received_bytes: int


@dataclass(frozen=True, slots=True)
class RejectedMessage:
    """A rejected message; it has a header, and needs a receipt, only if its sender was authenticated."""

    reason: RejectReason
    detail: str
    header: SignedHeader | None


Reassembled = CompleteMessage | RepeatedMessage | IncompleteMessage | RejectedMessage


class _RepeatedError(RemoteProtocolError):
    def __init__(self, header: SignedHeader) -> None:
        self.header = header
        super().__init__(RejectReason.DUPLICATE)


@dataclass(slots=True)
class _Sender:
    """A member with an incomplete message.

    Attributes:
        assembler: holds the message's chunks.
        last_chunk_at: time of the last chunk.
        certificate: the member's certificate, once the message is admitted.
        rejected: the authenticated header while it is being admitted, so that a rejection can get a receipt.
    """

    assembler: Assembler
    last_chunk_at: Milliseconds
    certificate: Certificate | None = None
    rejected: SignedHeader | None = None


class MessageReassembler:
    """Reassembles messages of one kind.

    Args:
        kind: the kind of the messages.
        verifier: checks signatures and certificates.
        admit: accepts or rejects a verified header.
        budget_bytes: maximum bytes that all incomplete messages may reserve together.
        recall: returns whether an expired message of a member was accepted before, or None if it cannot tell.
    """

    def __init__(
        self,
        kind: MessageKind,
        verifier: Verifier,
        *,
        admit: Admit,
        budget_bytes: int,
        recall: Callable[[str, SignedHeader], bool | None] = lambda _member, _header: None,
    ) -> None:
        self._kind = kind
        self._verifier = verifier
        self._admit = admit
        self._budget_bytes = budget_bytes
        self._recall = recall
        self._senders: dict[str, _Sender] = {}
        self._busy: set[str] = set()

    @property
    def reserved(self) -> int:
        """Bytes that incomplete messages reserve now."""
        return sum(sender.assembler.reserved for sender in self._senders.values())

    def clear(self) -> None:
        """Drop all incomplete messages."""
        self._senders.clear()

    def done(self, member: str) -> None:
        """Allow the next message of a member, once its last one was handled."""
        self._busy.discard(member)

    def feed(self, member: str, frame: bytes, now: Milliseconds) -> Reassembled | None:
        """Handle a chunk or an inquiry from the member that the topic names; after `CompleteMessage` call `done`."""
        if member in self._busy:
            return None
        sender = self._senders.get(member)
        if sender is None:
            sender = self._senders[member] = _Sender(Assembler(partial(self._check, member)), now)
        sender.last_chunk_at = now
        sender.rejected = None
        try:
            if (header := parse_inquiry(frame)) is not None:
                received_bytes = sender.assembler.contiguous_bytes(header)
                self._check(member, header, reserved=received_bytes > 0)
                return IncompleteMessage(header, received_bytes)
            complete = sender.assembler.feed(frame)
        except _RepeatedError as error:
            return RepeatedMessage(error.header)
        except RemoteProtocolError as error:
            return RejectedMessage(error.reason, error.detail, sender.rejected)
        finally:
            # An inquiry about an older message must not discard the message in progress.
            if not sender.assembler.reserved:
                del self._senders[member]
        if complete is None:
            return None
        self._busy.add(member)
        assert sender.certificate is not None
        return CompleteMessage(*complete, sender.certificate)

    def _check(self, member: str, header: SignedHeader, *, reserved: bool = False) -> None:
        """Verify and admit a header. ``reserved`` is whether memory is already reserved for its message.

        Raises:
            RemoteProtocolError: the message is rejected, or was accepted before (`_RepeatedError`).
        """
        sender = self._senders[member]
        try:
            certificate = self._verifier.header(header, kind=self._kind, now=sender.last_chunk_at, sender=member)
        except RemoteProtocolError as error:
            if error.reason is not RejectReason.EXPIRED:
                raise
            # Expiry is checked after the signature, so the sender is authenticated.
            sender.rejected = header
            was_accepted = self._recall(member, header)
            if was_accepted is None:
                raise
            if was_accepted:
                raise _RepeatedError(header) from error
            raise RemoteProtocolError(RejectReason.LATE, "the message is for a round that has ended") from error
        sender.rejected = header
        if not self._admit(header, certificate, sender.last_chunk_at):
            raise _RepeatedError(header)
        if not reserved:
            # The new message replaces the sender's incomplete one.
            self._make_room(header.message_size - sender.assembler.reserved, sender.last_chunk_at)
        sender.certificate = certificate
        sender.rejected = None

    def _make_room(self, size: int, now: Milliseconds) -> None:
        if self.reserved + size <= self._budget_bytes:
            return
        for member, sender in list(self._senders.items()):
            # If the clock was set back, `last_chunk_at` is in the future. That message also counts as stale.
            if not 0 <= now - sender.last_chunk_at <= STALE_MESSAGE_MS:
                del self._senders[member]
        if self.reserved + size > self._budget_bytes:
            detail = f"the reassembly buffer is full ({self.reserved} of {self._budget_bytes} bytes are in use)"
            raise RemoteProtocolError(RejectReason.OVERLOADED, detail)
