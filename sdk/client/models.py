"""Upload a model to the coordinator, or download one, with every hash checked."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.locks import transfer_turn
from fleetfed.sdk.client.session import OperatorSession
from fleetfed.shared.clock import steady_ms, unix_ms
from fleetfed.shared.control.commands import DownloadPart, ModelFile, PublishModel, UploadPart
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError
from fleetfed.shared.control.replies import PublishedVersion
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.mqtt.fetcher import Fetcher
from fleetfed.shared.mqtt.probe import wait_while_busy
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES, MAX_MESSAGES_PER_SECOND
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.limits import FILE_BYTES_PER_COMMAND
from fleetfed.shared.wire.messages import BlobRef, Manifest
from fleetfed.shared.wire.progress import Progress
from fleetfed.shared.wire.topics import CLOUD_SITE, BlobTopic, Broadcast, BroadcastTopic, SiteTopics, parse

_log = logging.getLogger(__name__)

_MAX_PARTS_IN_FLIGHT = 2
"""With several parts in flight, the link stays busy while one part awaits its response."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchedModel:
    """One version of the model.

    Attributes:
        version: The version number.
        data: The whole .tflite file.
        card: The encoded model card.
        latest: The fleet's latest version, if this is an earlier release; else 0.
    """

    version: int
    data: bytes
    card: bytes
    latest: int = 0


async def upload_model(
    client: ControlClient, model: bytes, card: bytes, patch: bytes = b"", *, timeout: float
) -> PublishedVersion:
    """Send a model file, its encoded card and any patch to the coordinator, and publish them; return the version's row.

    Raises:
        RejectedError, NoAnswerError: as `ControlClient.request`; ``timeout`` applies only to publishing.
    """
    async with uploaded(client, model, card, patch) as upload:
        return await client.ask(PublishModel(upload=upload), timeout=timeout)


@contextlib.asynccontextmanager
async def uploaded(client: ControlClient, model: bytes, card: bytes, patch: bytes = b"") -> AsyncIterator[str]:
    """Upload a model, and yield the hash that commands name it by. The operator's other uploads wait meanwhile.

    Raises:
        RejectedError, NoAnswerError: as `ControlClient.request`.
    """

    async def upload(name: ModelFile, data: bytes, offset: int) -> None:
        await client.ask(
            UploadPart(name=name, size=len(data), offset=offset, data=data[offset : offset + FILE_BYTES_PER_COMMAND])
        )

    async with transfer_turn(client.config.identity):
        for name, data in ((ModelFile.CARD, card), (ModelFile.MODEL, model), (ModelFile.PATCH, patch)):
            await _transfer_in_parts("upload", partial(upload, name, data), len(data))
        yield hashlib.sha256(model + card + patch).hexdigest()


async def download_version(client: ControlClient, version: int) -> FetchedModel:
    """Download a version from the coordinator, which keeps more versions than the broker does.

    Raises:
        RejectedError, NoAnswerError: as `ControlClient.request`.
    """

    async def download(name: ModelFile) -> bytes:
        parts: dict[int, bytes] = {}

        async def fetch(offset: int) -> int:
            part = await client.ask(DownloadPart(version=version, name=name, offset=offset))
            parts[offset] = part.data
            return part.size

        await _transfer_in_parts("download", fetch, await fetch(0), start=FILE_BYTES_PER_COMMAND)
        return b"".join(parts[offset] for offset in sorted(parts))

    async with transfer_turn(client.config.identity):
        return FetchedModel(version=version, card=await download(ModelFile.CARD), data=await download(ModelFile.MODEL))


async def _transfer_in_parts(
    direction: str, transfer: Callable[[int], Awaitable[object]], size: int, *, start: int = 0
) -> None:
    """Call ``transfer`` with the offset of each part of a file of ``size`` bytes, beginning at ``start``."""
    progress = Progress(size, done=min(start, size), now=steady_ms())
    offsets = iter(range(start, size, FILE_BYTES_PER_COMMAND))

    async def work() -> None:
        for offset in offsets:
            # Slow down after half of the allowed burst: the coordinator drops commands above an operator's rate limit.
            pause = (
                _MAX_PARTS_IN_FLIGHT / MAX_MESSAGES_PER_SECOND
                if offset > MAX_BURST_MESSAGES // 2 * FILE_BYTES_PER_COMMAND
                else 0
            )
            await asyncio.gather(transfer(offset), asyncio.sleep(pause))
            if progress.advance(FILE_BYTES_PER_COMMAND, steady_ms()):
                _log.warning("slow %s: %s", direction, progress)

    workers = [asyncio.create_task(work()) for _ in range(_MAX_PARTS_IN_FLIGHT)]
    try:
        await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()


async def fetch_model(config: OperatorConfig, *, timeout: float, released: bool = False) -> FetchedModel:
    """Download the latest version from the broker.

    Args:
        config: identity and broker.
        released: whether to download the current release instead.
        timeout: seconds to wait for a chunk while the link is idle.

    Raises:
        ConfigError: the operator's configuration or identity is invalid.
        NoAnswerError: the broker cannot be reached, or has no model.
        CommandFailedError: the broker's model is not the one that the coordinator signed, or no version is released.
    """
    identity = config.load_identity()
    topics = SiteTopics(identity.certificate.fleet, CLOUD_SITE)
    manifest: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    progressed = asyncio.Event()
    rejected = list[RemoteProtocolError]()
    verifier = identity.verifier()
    verifier.adopt(identity.revocations)

    async def on_message(topic: str, payload: bytes, _retained: bool) -> None:
        parsed_topic = parse(topic)
        if isinstance(parsed_topic, BlobTopic):
            progressed.set()
            try:
                fetcher.chunk(parsed_topic, payload)
            except RemoteProtocolError as error:
                rejected.append(error)
                fetcher.wake()
        elif isinstance(parsed_topic, BroadcastTopic) and parsed_topic.what is Broadcast.REVOKED:
            try:
                verifier.restore(payload, now=unix_ms())
            except RemoteProtocolError as error:
                _log.warning("%s: message rejected: %s", topic, error)
        elif not manifest.done():
            manifest.set_result(payload)

    async def blob(ref: BlobRef) -> bytes:
        if not await fetcher.fetch(ref, unless=lambda: bool(rejected)):
            raise rejected[0]
        return store.unpack(ref)

    connection = config.connection(identity.certificate.id)
    subscriptions = [topics.broadcast(Broadcast.REVOKED), topics.broadcast(Broadcast.MODEL)]
    session = OperatorSession(connection, subscriptions=subscriptions, on_message=on_message, task=identity.task)
    scratch = tempfile.TemporaryDirectory(prefix="fleetfed-")
    store = BlobStore(Path(scratch.name))
    fetcher = Fetcher(session, topics, store, on_progress=partial(_log.warning, "slow download: %s"))
    running = asyncio.create_task(session.run(), name="model-session")
    fetching = asyncio.create_task(_assemble(verifier, manifest, blob, released=released))
    try:
        while not await wait_while_busy(session, (running, fetching), timeout) and progressed.is_set():
            progressed.clear()
        if running.done():
            running.result()
        if not fetching.done():
            if not session.connected:
                raise NoAnswerError(await session.diagnose())
            raise NoAnswerError(
                f"the broker at {connection.host}:{connection.port} sent no model data for {timeout:g} s. "
                "Run `fleetfed model list` to check that the coordinator has a model."
            )
        return fetching.result()
    except RemoteProtocolError as error:
        raise CommandFailedError(f"the model on the broker failed verification: {error}") from error
    finally:
        for task in (fetching, running):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await task
        scratch.cleanup()


async def _assemble(
    verifier: Verifier, signed: Awaitable[bytes], blob: Callable[[BlobRef], Awaitable[bytes]], *, released: bool
) -> FetchedModel:
    """Build the model of a signed manifest from its objects, which ``blob`` downloads."""
    manifest, _, _ = verifier.open(await signed, Manifest, kind=MessageKind.MANIFEST, now=unix_ms())
    release = next((entry for entry in manifest.releases if not entry.is_canary), None)
    if released and release is not None:
        latest = manifest.version if manifest.version != release.version else 0
        encoded_card = await blob(release.card)
        data = await blob(release.file)
        return FetchedModel(version=release.version, card=encoded_card, data=data, latest=latest)
    if released:
        raise CommandFailedError(
            "no version is released yet. Train the model with `fleetfed round start`, or use --latest to export "
            f"version {manifest.version}, which may be untrained."
        )
    encoded_card = await blob(manifest.card)
    card = ModelCard.decode(encoded_card)
    data = await blob(manifest.full)
    version = manifest.full_version
    for patch in manifest.patches:
        if patch.base_version == version:
            data = bytes(apply_patch(data, card.table, await blob(patch.blob)))
            version = patch.target_version
    if version != manifest.version or hashlib.sha256(data).digest() != manifest.sha256:
        raise CommandFailedError(
            f"the downloaded model (version {version}) does not match the manifest for version {manifest.version}. "
            "Check the coordinator's log."
        )
    return FetchedModel(version=version, data=data, card=encoded_card)
