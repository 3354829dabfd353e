"""The bulletin: one retained message that gives a site's devices the manifest, patch, results, plan and cosignature.

::

    bulletin = "FFB1" ‖ count u8 ‖ entries ‖ patch
    entry    = kind u8 ‖ tag 4 ‖ size u16 ‖ delta

Each entry names the current message of one topic by its tag. If the message has changed since the last bulletin, the
entry also has its delta from the previous message of that kind, so certificates and unchanged settings are sent once. A
device that cannot restore a message reads it from the message's retained topic.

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

TOPIC_BY_KIND: Final = {
    MessageKind.MANIFEST: Broadcast.MODEL,
    MessageKind.RESULTS: Broadcast.RESULTS_SHORT,
    MessageKind.PLAN: Broadcast.PLAN,
    MessageKind.ROUND_END: Broadcast.PLAN,
    MessageKind.COSIGN: Broadcast.COSIGN,
}
"""The kinds of message in a bulletin, and the topics on which they are also retained in full."""
BULLETIN_TOPICS: Final = tuple(dict.fromkeys(TOPIC_BY_KIND.values()))
"""The order of the entries. A device learns the model and the result of its last update before the next plan."""
MAX_INLINE_PATCH_BYTES: Final = 4 * limits.KIB
"""The broker resends the bulletin on every connect, and queues it for sleeping devices. So a larger patch is downloaded
only by the devices that need it."""

_MAGIC: Final = b"FFB1"
_ENTRY_STRUCT: Final = struct.Struct("<B4sH")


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
        entries = (_ENTRY_STRUCT.pack(entry.kind, entry.tag, len(entry.delta)) + entry.delta for entry in self.entries)
        return b"".join((_MAGIC, bytes([len(self.entries)]), *entries, self.patch))

    @classmethod
    def decode(cls, payload: bytes) -> Bulletin:
        """Parse a bulletin, without decoding its deltas.

        Raises:
            RemoteProtocolError: `MALFORMED`, `TRUNCATED` or `TOO_LARGE`.
        """
        if len(payload) > limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES:
            detail = f"the bulletin is {len(payload)} bytes, but the limit is {limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES}"
            raise RemoteProtocolError(RejectReason.TOO_LARGE, detail)
        offset = len(_MAGIC) + 1
        entries = []
        if len(payload) < offset or not payload.startswith(_MAGIC) or payload[offset - 1] > len(BULLETIN_TOPICS):
            raise RemoteProtocolError(RejectReason.MALFORMED, "the bulletin's magic number or entry count is invalid")
        for _ in range(payload[offset - 1]):
            if offset + _ENTRY_STRUCT.size > len(payload):
                raise RemoteProtocolError(RejectReason.TRUNCATED, "the bulletin ends before its last entry")
            kind, tag, size = _ENTRY_STRUCT.unpack_from(payload, offset)
            if kind not in TOPIC_BY_KIND:
                raise RemoteProtocolError(RejectReason.MALFORMED, f"a bulletin cannot have messages of kind {kind}")
            offset += _ENTRY_STRUCT.size + size
            entries.append(Entry(MessageKind(kind), tag, payload[offset - size : offset]))
        if offset > len(payload):
            raise RemoteProtocolError(RejectReason.TRUNCATED, "the bulletin ends inside its last entry")
        return cls(tuple(entries), payload[offset:])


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
            if (kind := header_of(message).fields.kind) in TOPIC_BY_KIND:
                self.messages[kind] = message

    def has(self, entry: Entry) -> bool:
        """Return whether the message that an entry names is cached."""
        return entry.kind in self.messages and tag_of(self.messages[entry.kind]) == entry.tag

    def write(
        self, current: Iterable[bytes], *, patch: bytes = b"", limit: int = limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES
    ) -> Bulletin:
        """Return the next bulletin, and keep its messages.

        Args:
            current: the site's signed messages, in the order of `BULLETIN_TOPICS`.
            patch: the latest patch of the manifest, as published. It is included once, if it is small.
            limit: the maximum size of the bulletin in bytes. Deltas that do not fit are omitted.
        """
        message_by_entry = {Entry(header_of(message).fields.kind, tag_of(message)): message for message in current}
        free_bytes = min(limit, limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES) - len(
            Bulletin(tuple(message_by_entry)).encode()
        )
        has_new_manifest = any(entry.kind is MessageKind.MANIFEST and not self.has(entry) for entry in message_by_entry)
        if not has_new_manifest or len(patch) > min(MAX_INLINE_PATCH_BYTES, free_bytes // 2):
            patch = b""
        free_bytes -= len(patch)
        entries = []
        for entry, message in message_by_entry.items():
            delta = b"" if self.has(entry) else encode_delta(message, self._dictionary(entry.kind, patch))
            entries.append(Entry(entry.kind, entry.tag, delta) if len(delta) <= free_bytes else entry)
            free_bytes -= len(entries[-1].delta)
            self.messages[entry.kind] = message
        return Bulletin(tuple(entries), patch)

    def read(self, bulletin: Bulletin) -> None:
        """Restore and keep those new messages of a bulletin whose dictionaries are available."""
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
        # zstd counts offsets from the end. So a delta that was encoded without a previous message still decodes if the
        # receiver has one.
        return (toggle_hash(previous) if previous else b"") + context
