"""Download one object chunk by chunk from retained MQTT topics.

Decides what to subscribe to, when to subscribe again, and when to ask the site's node to publish a chunk again.
Devices drive a `Download` from their event loop. Gateways and operators use `fleetfed.shared.mqtt.fetcher`.

Only exact topics are subscribed: brokers cut off or reject wildcards over retained messages. The window of subscribed
chunks follows the link's speed, because every other message waits behind them. A late chunk is requested again only
after a probe has shown that the link is idle (`fleetfed.shared.mqtt.probe`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import check_ref, is_chunk, part_count, part_size
from fleetfed.shared.wire.messages import BlobRef
from fleetfed.shared.wire.progress import Progress

WINDOW: Final = 2
"""Chunks subscribed to at a time: what a member's other subscriptions leave of `limits.MAX_SUBSCRIPTIONS`."""
PATIENCE: Final = 5_000
"""Milliseconds without a chunk until the link is probed. It doubles after each probe, up to a minute."""
_SLOW: Final = 2_000
"""Milliseconds between two chunks from which a link counts as slow."""
_WINDOW_TIME: Final = 16_000
"""Milliseconds that the link may need for the chunks of one window."""
_ASK_AFTER: Final = 2
"""Unanswered subscriptions until the site's node is asked to publish again."""
_MAX_PATIENCE: Final = 60_000
_MAX_ASK: Final = 64


class ChunkLink(Protocol):
    """The requests of a download. None of them waits for the broker's answer."""

    def subscribe_chunk(self, digest: bytes, index: int) -> None:
        """Subscribe to a chunk, even if there is a subscription: the broker then sends it again."""

    def unsubscribe_chunk(self, digest: bytes, index: int) -> None:
        """End the subscription to a chunk."""

    def request_chunks(self, digest: bytes, missing: tuple[int, ...]) -> None:
        """Ask the site's node to publish chunks again."""

    def probe(self, sent: int) -> None:
        """Probe the link, and pass ``sent`` to `Download.probed` with the answer."""


class Download:
    """The download of one object. It resumes with the chunks that the store already has.

    Args:
        ref: reference from a verified manifest.
        store: receives the chunks.
        link: sends the requests.
        on_progress: called during a long download.
        window: maximum number of chunks subscribed to at a time.
    """

    def __init__(
        self,
        ref: BlobRef,
        store: BlobStore,
        link: ChunkLink,
        *,
        on_progress: Callable[[Progress], None],
        window: int = WINDOW,
    ) -> None:
        self.ref = check_ref(ref)
        self._store = store
        self._link = link
        self._on_progress = on_progress
        self._missing = set(range(part_count(ref))) - set(store.find_chunks(ref))
        self._window = self._largest_window = window
        self._patience = PATIENCE
        self._open: set[int] = set()
        self._vain = 0
        self._deadline: int | None = None
        self._probed: int | None = None
        self._last_chunk = 0
        self._slow = False
        self._progress: Progress | None = None

    @property
    def complete(self) -> bool:
        """Return whether every chunk is stored."""
        return not self._missing

    def next_deadline(self) -> int | None:
        """Return when to call `timer`, in unix milliseconds; None when complete, not begun, or probing."""
        return None if self.complete else self._deadline

    def begin(self, now: int) -> None:
        """Subscribe to the first window. Call this again after a reconnect, when subscriptions may be gone."""
        if self._progress is None:
            missing = sum(part_size(self.ref, index) for index in self._missing)
            self._progress = Progress(self.ref.size, done=self.ref.size - missing, now=now)
        # A broker that kept the session resends unacknowledged chunks. A slow link must not get them twice.
        slow = self._slow or self._probed is not None
        self._last_chunk = now
        self._wait(now)
        if not slow:
            self._fill_window(again=self._open)

    def _wait(self, now: int) -> None:
        self._deadline = now + self._patience
        self._probed = None

    def _fill_window(self, *, again: Iterable[int] = ()) -> None:
        new = sorted(self._missing - self._open)[: max(0, self._window - len(self._open))]
        self._open.update(new)
        for index in sorted({*again, *new}):
            self._link.subscribe_chunk(self.ref.digest, index)

    def _report(self, size: int, now: int) -> None:
        if self._progress is not None and self._progress.advance(size, now):
            self._on_progress(self._progress)

    def chunk(self, index: int, data: bytes, now: int) -> None:
        """Check and store a chunk that arrived.

        Raises:
            RemoteProtocolError: `BODY_MISMATCH`; the chunk stays wanted.
        """
        if index not in self._missing:
            return
        if not is_chunk(self.ref, index, data):
            raise RemoteProtocolError(RejectReason.BODY_MISMATCH, f"chunk {index} does not match its hash")
        self._store.write_chunk(self.ref, index * self.ref.chunk, data)
        self._missing.discard(index)
        self._patience = PATIENCE
        self._vain = 0
        self._wait(now)
        took = max(1, now - self._last_chunk)
        self._last_chunk = now
        self._slow = took > _SLOW
        self._window = max(1, min(_WINDOW_TIME // took, self._largest_window))
        self._report(len(data), now)
        if index in self._open:
            self._open.discard(index)
            self._link.unsubscribe_chunk(self.ref.digest, index)
        self._fill_window()

    def timer(self, now: int) -> None:
        """Probe the link if no chunk came for too long."""
        if not self.complete and self._deadline is not None and now >= self._deadline:
            self._deadline = None
            self._probed = now
            self._link.probe(now)
            self._report(0, now)

    def probed(self, sent: int, now: int) -> None:
        """Handle a probe's answer. On an idle link, resubscribe, and the second time also request the chunks."""
        if sent != self._probed:
            return
        idle = now - sent <= self._patience // 2
        self._patience = min(2 * self._patience, _MAX_PATIENCE)
        self._wait(now)
        if not idle:
            return
        self._vain += 1
        self._last_chunk = now
        if self._vain >= _ASK_AFTER:
            self._link.request_chunks(self.ref.digest, tuple(sorted(self._missing)[:_MAX_ASK]))
        self._fill_window(again=self._open)

    def cancel(self) -> None:
        """End all subscriptions, until `begin` is called again."""
        self._deadline = None
        for index in sorted(self._open):
            self._link.unsubscribe_chunk(self.ref.digest, index)
