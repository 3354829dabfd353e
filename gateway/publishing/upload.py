"""Upload a gateway's proposal or reveal to the tier above, and resend only the bytes that were lost."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.mqtt.probe import Link, probe
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import FRAME_BYTES, inquiry, split
from fleetfed.shared.wire.envelope import parse_header
from fleetfed.shared.wire.progress import Progress

_log = logging.getLogger(__name__)

_MAX_CHUNKS_IN_FLIGHT: Final = 4
"""At most this many chunks await the broker's confirmation, because other messages queue behind them."""


class Connection(Link, Protocol):
    """The part of a connection that a gateway publishes with."""

    async def publish(self, topic: str, payload: bytes, *, qos: int = 1) -> None: ...  # noqa: D102
    def retain(self, topic: str, payload: bytes) -> None: ...  # noqa: D102


async def publish_frames(
    connection: Connection, topic: str, frames: list[bytes], on_confirmed: Callable[[int], None] = lambda _: None
) -> None:
    """Publish frames in order, and call ``on_confirmed`` with the bytes of data that the broker has acknowledged.

    Raises:
        SessionLostError, PublishRejectedError: as `Session.publish`.
    """
    for start in range(0, len(frames), _MAX_CHUNKS_IN_FLIGHT):
        window = frames[start : start + _MAX_CHUNKS_IN_FLIGHT]
        for result in await asyncio.gather(
            *(connection.publish(topic, frame) for frame in window), return_exceptions=True
        ):
            if isinstance(result, BaseException):
                raise result
        on_confirmed(sum(len(frame) - FRAME_BYTES for frame in window))


class Upload:
    """One message on its way to the tier above.

    Args:
        connection, topic: the connection and the topic to publish on.
        read: returns the message from the journal; None once its round is over.
        spawn: runs a publication in the background.
        clock: returns the time in milliseconds.
        chunk: bytes of the message in one frame.
    """

    def __init__(
        self,
        connection: Connection,
        topic: str,
        *,
        read: Callable[[], bytes | None],
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        clock: Callable[[], Milliseconds],
        chunk: int = limits.CHUNK_DATA_BYTES,
    ) -> None:
        self.topic = topic
        self._chunk = chunk
        self._connection = connection
        self._read = read
        self._spawn = spawn
        self._clock = clock
        self._task: asyncio.Task[None] | None = None
        self._asked = False

    def send(self) -> None:
        """Send the message. Later calls ask for the reply instead, unless the last attempt is still in progress."""
        if self._task is None:
            self._task = self._spawn(self._send_from(0))
        elif self._task.done():
            self._task = self._spawn(self._repeat())

    def resume(self, start: int) -> None:
        """Send the bytes from offset ``start`` on. If one inquiry gets several replies, only the first counts."""
        if self._asked and self._task is not None:
            self._asked = False
            self._task.cancel()
            self._task = self._spawn(self._send_from(start))

    def cancel(self) -> None:
        """Stop sending: the message was answered, or its round is over."""
        self._read = lambda: None
        if self._task is not None:
            self._task.cancel()

    async def _repeat(self) -> None:
        # The reply may be queued behind a model download, so wait for a round trip first.
        await probe(self._connection)
        message = self._read()
        if message is not None and len(message) > limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES:
            self._asked = True
            await self._connection.publish(self.topic, inquiry(message))
        else:
            await self._send_from(0)

    async def _send_from(self, start: int) -> None:
        message = self._read()
        if message is None:
            return
        header = parse_header(message).fields
        progress = Progress(len(message), done=min(start, len(message)), now=self._clock())
        frames = split(header.message_id, message, chunk=self._chunk)[start // self._chunk :]

        def on_confirmed(size: int) -> None:
            if progress.advance(size, self._clock()):
                _log.info("round %d: upload: %s", header.round, progress)

        await publish_frames(self._connection, self.topic, frames, on_confirmed)
