"""The bulletin: one retained message that gives a site's devices the manifest, patch, results, plan and cosignature.

::

    bulletin = "FFB1" ‖ count u8 ‖ entries ‖ patch
    entry    = kind u8 ‖ tag 4 ‖ size u16 ‖ delta

Each entry names the current message of one topic by its tag. If the message has changed since the last bulletin, the
entry also has its delta from the previous message of that kind, so certificates and unchanged settings are sent once. A
device that cannot restore a message reads it from its own retained topic.

A bulletin needs no signature, because every restored message has one.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.delta import decode_delta, encode_delta, header_of, toggle_hash
from fleetfed.shared.wire.envelope import MessageKind, digest
from fleetfed.shared.wire.topics import Broadcast

TOPIC_OF: Final = {
    MessageKind.MANIFEST: Broadcast.MODEL,
    MessageKind.RESULTS: Broadcast.RESULTS_SHORT,
    MessageKind.PLAN: Broadcast.PLAN,
    MessageKind.ROUND_END: Broadcast.PLAN,
    MessageKind.COSIGN: Broadcast.COSIGN,
}
"""The kinds of message in a bulletin, and the topics on which they are also retained in full."""
TOPICS: Final = tuple(dict.fromkeys(TOPIC_OF.values()))
"""The order of the entries. A device learns the model and the result of its last update before the next plan."""
MAX_INLINE_PATCH: Final = 4 * limits.KIB
"""Bytes of the largest patch in a bulletin. The broker resends the bulletin on every connect, and queues it for
sleeping devices, so a larger patch is downloaded only by the devices that need it."""

_MAGIC: Final = b"FFB1"
_ENTRY: Final = struct.Struct("<B4sH")


def tag_of(message: bytes) -> bytes:
    """Return the four bytes by which a bulletin names a message."""
    return digest(message)[:4]


@dataclass(frozen=True, slots=True)
class Entry:
    """The current message of one topic. ``delta`` is empty if the message is unchanged, or too large."""

    kind: MessageKind
    tag: bytes
    delta: bytes = b""


@dataclass(frozen=True, slots=True)
class Bulletin:
    """The current messages of a site. ``patch`` is the latest patch of a new manifest, as published, or empty."""

    entries: tuple[Entry, ...] = ()
    patch: bytes = b""

    def encode(self) -> bytes:
        """Return the payload of `Broadcast.BULLETIN`."""
        entries = (_ENTRY.pack(each.kind, each.tag, len(each.delta)) + each.delta for each in self.entries)
        return b"".join((_MAGIC, bytes([len(self.entries)]), *entries, self.patch))

    @classmethod
    def decode(cls, payload: bytes) -> Bulletin:
        """Parse a bulletin, without decoding its deltas.

        Raises:
            RemoteProtocolError: `MALFORMED`, `TRUNCATED` or `TOO_LARGE`.
        """
        if len(payload) > limits.SHORT_MESSAGE:
            detail = f"the bulletin is {len(payload)} bytes, but the limit is {limits.SHORT_MESSAGE}"
            raise RemoteProtocolError(RejectReason.TOO_LARGE, detail)
        at = len(_MAGIC) + 1
        entries = []
        if len(payload) < at or not payload.startswith(_MAGIC) or payload[at - 1] > len(TOPICS):
            raise RemoteProtocolError(RejectReason.MALFORMED, "the bulletin's magic number or entry count is invalid")
        for _ in range(payload[at - 1]):
            if at + _ENTRY.size > len(payload):
                raise RemoteProtocolError(RejectReason.TRUNCATED, "the bulletin ends before its last entry")
            kind, tag, size = _ENTRY.unpack_from(payload, at)
            if kind not in TOPIC_OF:
                raise RemoteProtocolError(RejectReason.MALFORMED, f"a bulletin cannot have messages of kind {kind}")
            at += _ENTRY.size + size
            entries.append(Entry(MessageKind(kind), tag, payload[at - size : at]))
        if at > len(payload):
            raise RemoteProtocolError(RejectReason.TRUNCATED, "the bulletin ends inside its last entry")
        return cls(tuple(entries), payload[at:])


class MessageCache:
    """The latest message of each kind, which gateway and device both keep as the dictionary for the next one.

    Attributes:
        messages: the messages by kind. They are not verified.
    """

    def __init__(self) -> None:
        self.messages: dict[MessageKind, bytes] = {}

    def add(self, message: bytes) -> None:
        """Keep a message that was read in full. A corrupt one is ignored."""
        with contextlib.suppress(RemoteProtocolError):
            if (kind := header_of(message).fields.kind) in TOPIC_OF:
                self.messages[kind] = message

    def has(self, entry: Entry) -> bool:
        """Return whether the message that an entry names is here."""
        return entry.kind in self.messages and tag_of(self.messages[entry.kind]) == entry.tag

    def write(self, current: Iterable[bytes], *, patch: bytes = b"", limit: int = limits.SHORT_MESSAGE) -> Bulletin:
        """Return the next bulletin, and keep its messages.

        Args:
            current: the site's signed messages, in the order of `TOPICS`.
            patch: the latest patch of the manifest, as published. It is included once, if it is small.
            limit: the maximum size of the bulletin in bytes. Deltas that do not fit are omitted.
        """
        named = {Entry(header_of(message).fields.kind, tag_of(message)): message for message in current}
        room = min(limit, limits.SHORT_MESSAGE) - len(Bulletin(tuple(named)).encode())
        new_manifest = any(each.kind is MessageKind.MANIFEST and not self.has(each) for each in named)
        if not new_manifest or len(patch) > min(MAX_INLINE_PATCH, room // 2):
            patch = b""
        room -= len(patch)
        entries = []
        for entry, message in named.items():
            delta = b"" if self.has(entry) else encode_delta(message, self._dictionary(entry.kind, patch))
            entries.append(Entry(entry.kind, entry.tag, delta) if len(delta) <= room else entry)
            room -= len(entries[-1].delta)
            self.messages[entry.kind] = message
        return Bulletin(tuple(entries), patch)

    def read(self, bulletin: Bulletin) -> None:
        """Restore and keep the new messages of a bulletin, as far as their dictionaries are here."""
        for entry in bulletin.entries:
            if entry.delta and not self.has(entry):
                with contextlib.suppress(RemoteProtocolError):
                    message = decode_delta(entry.delta, self._dictionary(entry.kind, bulletin.patch))
                    if tag_of(message) == entry.tag:
                        self.messages[entry.kind] = message

    def _dictionary(self, kind: MessageKind, patch: bytes) -> bytes:
        """Return the previous message of a kind, followed by the hashes that the next one probably contains."""
        previous = self.messages.get(kind)
        plan = self.messages.get(MessageKind.PLAN)
        context = b""
        if kind is MessageKind.MANIFEST:
            # A patch begins with the hash of its target.
            context = patch[:64] + digest(patch)
        elif kind is MessageKind.PLAN:
            context = self.messages.get(MessageKind.MANIFEST, b"")[:1024]
        elif kind is not MessageKind.RESULTS and plan is not None:
            context = header_of(plan).hash
        # zstd counts offsets from the end. So the first message of a kind decodes with any previous one.
        return (toggle_hash(previous) if previous else b"") + context
