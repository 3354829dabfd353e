"""A long message to the tier above: each byte travels once, unless it was lost."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Coroutine
from typing import Any

from fleetfed_testing.gateway_harness import RecordingConnection
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.gateway.publishing.upload import Upload
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import inquiry, split
from fleetfed.shared.wire.envelope import MessageKind


async def test_unacknowledged_upload_sends_an_inquiry_and_resends_only_lost_chunks() -> None:
    message = SignedFleet().signer("d-1").sign(MessageKind.UPDATE, os.urandom(300_000), now=T0)
    raw, connection, tasks = message.encode(), RecordingConnection(), list[asyncio.Task[None]]()

    def spawn(publication: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        tasks.append(asyncio.create_task(publication))
        return tasks[-1]

    async def sent() -> list[bytes]:
        await asyncio.gather(*tasks)
        frames, connection.sent = connection.on("up"), []
        return frames

    upload = Upload(connection, "up", read=lambda: raw, spawn=spawn, clock=lambda: 0)
    upload.send()
    upload.send()
    assert await sent() == split(message.id, raw), "nothing is repeated while the first copy is on the link"
    for _ in range(2):
        upload.send()
        assert await sent() == [inquiry(raw)]
    for _ in range(2):
        upload.resume(2 * limits.CHUNK_DATA_BYTES)
    assert await sent() == split(message.id, raw)[2:], "two inquiries have two answers, which cost one chunk"
    upload.cancel()
    upload.send()
    assert await sent() == []
