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

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import check_ref, is_chunk, part_count, part_size
from fleetfed.shared.wire.messages import BlobRef
from fleetfed.shared.wire.progress import Progress

WINDOW_CHUNKS: Final = 2
"""The number of chunks subscribed to at once: what a member's other topics leave of `limits.MAX_SUBSCRIPTIONS`."""
INITIAL_CHUNK_TIMEOUT_MS: Final = 5_000
"""After this long without a chunk, the link is probed. The timeout doubles after each probe, up to a minute."""
_SLOW_LINK_CHUNK_INTERVAL_MS: Final = 2_000
"""A link counts as slow if two chunks are further apart than this."""
_MAX_WINDOW_TRANSFER_MS: Final = 16_000
"""The window shrinks so that the link transfers its chunks within this time."""
_RETRIES_BEFORE_REPUBLISH_REQUEST: Final = 2
"""After this many unanswered subscriptions, the site's node is asked to publish again."""
_MAX_CHUNK_TIMEOUT_MS: Final = 60_000
_MAX_REQUESTED_CHUNKS: Final = 64


class ChunkLink(Protocol):
    """The requests of a download. None of them waits for the broker's answer."""

    def subscribe_chunk(self, digest: bytes, index: int) -> None:
        """Subscribe to a chunk, even if already subscribed: the broker then sends the chunk again."""

    def unsubscribe_chunk(self, digest: bytes, index: int) -> None:
        """End the subscription to a chunk."""

    def request_chunks(self, digest: bytes, missing: tuple[int, ...]) -> None:
        """Ask the site's node to publish chunks again."""

    def probe(self, sent: Milliseconds) -> None:
        """Probe the link, and call `Download.probed` with ``sent`` when the answer arrives."""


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
        window: int = WINDOW_CHUNKS,
    ) -> None:
        self.ref = check_ref(ref)
        self._store = store
        self._link = link
        self._on_progress = on_progress
        self._missing = set(range(part_count(ref))) - set(store.find_chunks(ref))
        self._window = self._max_window = window
        self._chunk_timeout_ms = INITIAL_CHUNK_TIMEOUT_MS
        self._subscribed: set[int] = set()
        self._unanswered_retries = 0
        self._deadline: Milliseconds | None = None
        self._probed_at: Milliseconds | None = None
        self._last_chunk_ms = 0
        self._slow = False
        self._progress: Progress | None = None

    @property
    def complete(self) -> bool:
        """Return whether every chunk is stored."""
        return not self._missing

    def next_deadline(self) -> Milliseconds | None:
        """Return when to call `timer`, in unix milliseconds; None when complete, not begun, or probing."""
        return None if self.complete else self._deadline

    def begin(self, now: Milliseconds) -> None:
        """Subscribe to the first window. Call this again after a reconnect, when subscriptions may be gone."""
        if self._progress is None:
            missing = sum(part_size(self.ref, index) for index in self._missing)
            self._progress = Progress(self.ref.size, done=self.ref.size - missing, now=now)
        # A broker that kept the session resends unacknowledged chunks. On a slow link, do not subscribe again, because
        # the chunks would then be sent twice.
        slow = self._slow or self._probed_at is not None
        self._last_chunk_ms = now
        self._restart_timer(now)
        if not slow:
            self._fill_window(resubscribe=self._subscribed)

    def _restart_timer(self, now: Milliseconds) -> None:
        self._deadline = now + self._chunk_timeout_ms
        self._probed_at = None

    def _fill_window(self, *, resubscribe: Iterable[int] = ()) -> None:
        new = sorted(self._missing - self._subscribed)[: max(0, self._window - len(self._subscribed))]
        self._subscribed.update(new)
        for index in sorted({*resubscribe, *new}):
            self._link.subscribe_chunk(self.ref.digest, index)

    def _report(self, size: int, now: Milliseconds) -> None:
        if self._progress is not None and self._progress.advance(size, now):
            self._on_progress(self._progress)

    def chunk(self, index: int, data: bytes, now: Milliseconds) -> None:
        """Check and store a chunk that arrived.

        Raises:
            RemoteProtocolError: `BODY_MISMATCH`; the chunk is still missing.
        """
        if index not in self._missing:
            return
        if not is_chunk(self.ref, index, data):
            raise RemoteProtocolError(RejectReason.BODY_MISMATCH, f"chunk {index} does not match its hash")
        self._store.write_chunk(self.ref, index * self.ref.chunk, data)
        self._missing.discard(index)
        self._chunk_timeout_ms = INITIAL_CHUNK_TIMEOUT_MS
        self._unanswered_retries = 0
        self._restart_timer(now)
        interval_ms = max(1, now - self._last_chunk_ms)
        self._last_chunk_ms = now
        self._slow = interval_ms > _SLOW_LINK_CHUNK_INTERVAL_MS
        self._window = max(1, min(_MAX_WINDOW_TRANSFER_MS // interval_ms, self._max_window))
        self._report(len(data), now)
        if index in self._subscribed:
            self._subscribed.discard(index)
            self._link.unsubscribe_chunk(self.ref.digest, index)
        self._fill_window()

    def timer(self, now: Milliseconds) -> None:
        """Probe the link if no chunk came for too long."""
        if not self.complete and self._deadline is not None and now >= self._deadline:
            self._deadline = None
            self._probed_at = now
            self._link.probe(now)
            self._report(0, now)

    def probed(self, sent: Milliseconds, now: Milliseconds) -> None:
        """Handle a probe's answer. If the link is idle, resubscribe. From the second retry, also request the chunks."""
        if sent != self._probed_at:
            return
        idle = now - sent <= self._chunk_timeout_ms // 2
        self._chunk_timeout_ms = min(2 * self._chunk_timeout_ms, _MAX_CHUNK_TIMEOUT_MS)
        self._restart_timer(now)
        if not idle:
            return
        self._unanswered_retries += 1
        self._last_chunk_ms = now
        if self._unanswered_retries >= _RETRIES_BEFORE_REPUBLISH_REQUEST:
            self._link.request_chunks(self.ref.digest, tuple(sorted(self._missing)[:_MAX_REQUESTED_CHUNKS]))
        self._fill_window(resubscribe=self._subscribed)

    def cancel(self) -> None:
        """End all subscriptions, until `begin` is called again."""
        self._deadline = None
        for index in sorted(self._subscribed):
            self._link.unsubscribe_chunk(self.ref.digest, index)
