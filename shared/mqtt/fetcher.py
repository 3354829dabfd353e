"""Run downloads on an asynchronous connection: a gateway's upstream connection, or an operator's."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Protocol

from fleetfed.shared.clock import Milliseconds, steady_ms
from fleetfed.shared.mqtt.download import WINDOW_CHUNKS, Download
from fleetfed.shared.mqtt.errors import BrokerRejectedError, SessionLostError
from fleetfed.shared.mqtt.probe import probe
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.messages import BlobRef, Need
from fleetfed.shared.wire.progress import Progress
from fleetfed.shared.wire.topics import BlobTopic, SiteTopics

_log = logging.getLogger(__name__)


class Subscriber(Protocol):
    """The part of a connection that downloads use."""

    async def subscribe(self, filters: list[str]) -> None: ...  # noqa: D102
    async def unsubscribe(self, filters: list[str]) -> None: ...  # noqa: D102


class Fetcher:
    """Downloads one object at a time. An interrupted download still accepts the chunks in flight.

    Args:
        connection: subscribes to chunks. The caller passes each received chunk to `chunk`.
        topics: the topics of the site that has the objects.
        store: receives the chunks.
        on_progress: called during a long download.
        request: asks the site's node to publish chunks again; None for a member that may not ask.
        window: maximum number of chunks subscribed to at a time.
    """

    def __init__(
        self,
        connection: Subscriber,
        topics: SiteTopics,
        store: BlobStore,
        *,
        on_progress: Callable[[Progress], None],
        request: Callable[[Need], Awaitable[None]] | None = None,
        window: int = WINDOW_CHUNKS,
    ) -> None:
        self._connection = connection
        self._topics = topics
        self._store = store
        self._on_progress = on_progress
        self._request = request
        self._window = window
        self._downloads: dict[bytes, Download] = {}
        """Keyed by the prefix of the digest that appears in topics."""
        self._active = b""
        """Key of the only download that may subscribe."""
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def fetch(self, ref: BlobRef, *, unless: Callable[[], bool] = bool) -> bool:
        """Download the missing chunks of an object; return False as soon as ``unless`` is true after a `wake`."""
        key = ref.digest[:16]
        download = self._downloads.get(key)
        if download is None or download.ref != ref or key != self._active:
            if interrupted := self._downloads.get(self._active):
                interrupted.cancel()
            if download is None or download.ref != ref:
                download = Download(ref, self._store, self, on_progress=self._on_progress, window=self._window)
            self._active, self._downloads[key] = key, download
            download.begin(steady_ms())
        while not download.complete:
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(((download.next_deadline() or steady_ms() + 1000) - steady_ms()) / 1000):
                    await self._changed.wait()
            download.timer(steady_ms())
            if unless():
                return False
        del self._downloads[key]
        return True

    def wake(self) -> None:
        """Make `fetch` call ``unless`` again."""
        self._changed.set()

    def chunk(self, topic: BlobTopic, payload: bytes) -> None:
        """Handle a chunk that arrived.

        Raises:
            RemoteProtocolError: `BODY_MISMATCH`; the chunk is still missing.
        """
        download = self._downloads.get(topic.digest)
        if download is None:
            # The subscription is left from a process that crashed during a download.
            self.unsubscribe_chunk(topic.digest, topic.index)
        elif payload:
            download.chunk(topic.index, payload, steady_ms())
            if download.complete:
                self.wake()

    def disconnected(self) -> None:
        """End the subscriptions until `reconnected`, so that the session does not renew them as well."""
        for download in self._downloads.values():
            download.cancel()

    def reconnected(self) -> None:
        """Subscribe to missing chunks again on a new connection."""
        for download in self._downloads.values():
            download.begin(steady_ms())

    def keep_only(self, digests: Collection[bytes]) -> None:
        """Cancel every download whose digest is not in ``digests``."""
        for key in [key for key, download in self._downloads.items() if download.ref.digest not in digests]:
            self._downloads.pop(key).cancel()

    # --- `ChunkLink` -------------------------------------------------------------------------------------------------

    def subscribe_chunk(self, digest: bytes, index: int) -> None:  # noqa: D102
        if digest[:16] == self._active:
            self._spawn(self._connection.subscribe([self._topics.blob(digest, index)]))

    def unsubscribe_chunk(self, digest: bytes, index: int) -> None:  # noqa: D102
        self._spawn(self._connection.unsubscribe([self._topics.blob(digest, index)]))

    def request_chunks(self, digest: bytes, missing: tuple[int, ...]) -> None:  # noqa: D102
        if self._request is not None:
            self._spawn(self._request(Need(digest=digest, missing=missing)))

    def probe(self, sent: Milliseconds) -> None:  # noqa: D102
        async def await_answer() -> None:
            await probe(self._connection)
            for download in self._downloads.values():
                download.probed(sent, steady_ms())

        self._spawn(await_answer())

    def _spawn(self, work: Awaitable[None]) -> None:
        """Start a request without waiting: the broker's answer queues behind the chunks that are on the link."""

        async def until_disconnected() -> None:
            try:
                await work
            except SessionLostError:
                _log.debug("the download continues on the next connection")
            except BrokerRejectedError as error:
                _log.warning("the download is delayed: %s", error)

        task = asyncio.create_task(until_disconnected())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
