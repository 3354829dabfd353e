"""Upload an update in chunks, and resume an upload that was interrupted."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from fleetfed.device.link.sender import Sender
from fleetfed.device.link.session import PublishDone
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import FRAME_BYTES, inquiry, split
from fleetfed.shared.wire.progress import FIRST_REPORT_DELAY_MS, Progress
from fleetfed.shared.wire.topics import Verb

_MAX_CHUNKS_IN_FLIGHT: Final = 2
"""The window is small, because chunks passed to the session cannot be withdrawn and delay other messages."""


class Uploader:
    """Publishes one update at a time, a window of chunks at a time.

    A disconnect discards the upload. No chunk is sent while an earlier copy of it may be in flight.

    Args:
        sender: publishes the chunks.
        clock: milliseconds of a monotonic clock.
        on_progress: called during an upload that is or may be long, and with None at its end.
        chunk_bytes: bytes of an update in one message.
    """

    def __init__(
        self,
        sender: Sender,
        *,
        clock: Callable[[], int],
        on_progress: Callable[[Progress | None], None],
        chunk_bytes: int = limits.CHUNK_DATA_BYTES,
    ) -> None:
        self._chunk_bytes = chunk_bytes
        self._sender = sender
        self._clock = clock
        self._on_progress = on_progress
        self._waiting_chunks: deque[bytes] = deque()
        self._message_id = b""
        # Bytes of the update in each frame that the broker has not acknowledged, by token.
        self._unconfirmed: dict[int, int] = {}
        self._progress: Progress | None = None
        self._may_be_slow = True
        self._asked = False

    def send_update(self, message_id: bytes, message: bytes, *, start: int = 0) -> None:
        """Publish an update in chunks, from the byte ``start`` on, in place of the update that is being sent."""
        if not self._sender.online:
            return
        self._message_id = message_id
        self._asked = False
        self._waiting_chunks = deque(split(message_id, message, chunk=self._chunk_bytes)[start // self._chunk_bytes :])
        self._progress = Progress(len(message), done=min(start, len(message)), now=self._clock())
        if self._may_be_slow and len(message) > limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES:
            # Report progress now, because a later report would be queued behind the chunks.
            self._on_progress(self._progress)
        self._fill_window()

    def ask(self, message_id: bytes, message: bytes, *, pending: bool) -> None:
        """Ask the gateway for the status of an update.

        Args:
            message_id: the update's id.
            message: the signed update.
            pending: whether the update's round is open. If so, the inquiry is queued behind the last chunk, and
                `resume` handles the reply.
        """
        if not pending:
            self._sender.send(Verb.UPDATE, inquiry(message))
        elif self._sender.online and not (self._asked and self._unconfirmed):
            self._message_id = message_id
            self._asked = True
            self._waiting_chunks.append(inquiry(message))
            self._fill_window()

    def resume(self, message_id: bytes, message: bytes, *, start: int) -> None:
        """Send the part of an update that the gateway lacks. Only the first reply to an inquiry has an effect."""
        if self._asked:
            self.send_update(message_id, message, start=start)

    def abandon(self, message_id: bytes) -> None:
        """Stop publishing chunks of this update."""
        if message_id == self._message_id:
            self._waiting_chunks.clear()

    def on_disconnected(self) -> None:
        """Discard what is being sent: the connection is lost."""
        self._waiting_chunks.clear()
        self._unconfirmed.clear()
        self._progress = None

    def on_publish_done(self, event: PublishDone) -> None:
        """Continue after the broker acknowledged or rejected a message."""
        size = self._unconfirmed.pop(event.token, None)
        progress = self._progress
        self._fill_window()
        if size is None or progress is None:
            return
        if progress.advance(size, self._clock()):
            self._on_progress(progress)
        if not self._unconfirmed:
            self._may_be_slow = progress.elapsed_ms >= FIRST_REPORT_DELAY_MS
            self._progress = None
            self._on_progress(None)

    def _fill_window(self) -> None:
        while self._waiting_chunks and len(self._unconfirmed) < _MAX_CHUNKS_IN_FLIGHT:
            frame = self._waiting_chunks.popleft()
            if (token := self._sender.send(Verb.UPDATE, frame)) is not None:
                self._unconfirmed[token] = len(frame) - FRAME_BYTES
