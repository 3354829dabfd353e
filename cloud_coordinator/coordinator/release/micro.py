"""Publish the inference-only export of the active release for microcontrollers (``[release] micro``).

Rules:

- The broker holds the export of the active release, or nothing. Canary releases are not exported.
- An export is not stored. Every process makes and signs it again. The session republishes what the broker loses.
- An export is listed in the database before its first chunk is sent, so that its chunks can be cleared after a crash.
- A release that cannot be exported is logged, and does not stop the coordinator.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.write_back import write_back
from fleetfed.shared.schema import Length
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.blobs import unwrap
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.messages import Manifest, Release
from fleetfed.shared.wire.micro import encode_extension, split_file
from fleetfed.shared.wire.topics import Broadcast

_log = logging.getLogger(__name__)

_EXPORTS_DOCUMENT: Final = "micro_exports"


@dataclass(frozen=True, slots=True)
class _Exports:
    """The exports that the broker may hold: the number of chunks of each, by its hash in hex."""

    chunks: Annotated[dict[str, Count], Length(0, limits.MAX_MSGPACK_ITEMS)]


@dataclass(kw_only=True, eq=False)
class MicroPublisher:
    """Keeps the retained topics below ``b/micro`` consistent with the manifest.

    Attributes:
        enabled: Whether releases are exported. If False, exports from an earlier process are cleared.
        spawn: Runs work in a task, after the current transaction.
    """

    context: Context
    enabled: bool
    spawn: Callable[[Coroutine[Any, Any, None]], object]

    def __post_init__(self) -> None:
        stored = self.context.outbox.store.decoded_document(_EXPORTS_DOCUMENT, _Exports, description="list of exports")
        self._chunks = {} if stored is None else dict(stored.chunks)
        self._desired: Release | None = None
        self._published: Release | None = None
        self._current = ""
        self._export_lock = asyncio.Lock()

    def follow(self, manifest: Manifest) -> None:
        """Start to publish the manifest's active release, unless it is published already."""
        self._desired = next((release for release in manifest.releases if self.enabled and not release.is_canary), None)
        if self._desired is not None or self._chunks:
            self.spawn(self._update(self._desired))

    async def _update(self, release: Release | None) -> None:
        async with self._export_lock:
            if not self._is_due(release):
                return
            file = b"" if release is None else await asyncio.to_thread(self._export_or_log, release)
            if self._is_due(release):
                with self.context.outbox.transaction():
                    self._publish(release, file)
                self._published = release

    def _is_due(self, release: Release | None) -> bool:
        # A database that is behind the fleet has an outdated release. The catch-up calls `follow` when it is done.
        if self.context.outbox.broken or self.context.outbox.lag.behind:
            return False
        return release == self._desired and (release is None or release != self._published)

    def _export_or_log(self, release: Release) -> bytes:
        try:
            return _export(release, self.context.blobs)
        # The model is an operator's file, and LiteRT documents no set of errors for the graphs that it cannot run.
        except Exception as error:  # noqa: BLE001
            _log.error("version %d is not published for microcontrollers: %s", release.version, error)
            return b""

    def _publish(self, release: Release | None, file: bytes) -> None:
        """Send the file's chunks and then its header, or clear the header; then clear all other chunks."""
        header = b""
        self._current = ""
        if release is not None and file:
            signed = self.context.signer.sign_raw(
                MessageKind.MICRO_RELEASE,
                file,
                raw_size=len(file),
                compressed=False,
                now=self.context.clock(),
                extension=encode_extension(version=release.version, decided=release.decided),
            ).header
            header, self._current, chunks = signed.encode(), signed.fields.body_hash.hex(), split_file(file)
            self._chunks[self._current] = len(chunks)
            self._save()
            for index, chunk in enumerate(chunks):
                self._retain_chunk(self._current, index, chunk)
            _log.info("version %d is published for microcontrollers (%d bytes)", release.version, len(file))
        self.context.outbox.send(
            Outgoing(topic=self.context.outbox.topics.broadcast(Broadcast.MICRO), payload=header, retain=True)
        )
        for name in sorted(self._chunks.keys() - {self._current}):
            last = self._chunks[name] - 1
            for index in range(last + 1):
                self._retain_chunk(name, index, b"", done=partial(self._on_cleared, name) if index == last else None)

    def _retain_chunk(self, name: str, index: int, data: bytes, *, done: Callable[[], None] | None = None) -> None:
        topic = self.context.outbox.topics.micro_chunk(bytes.fromhex(name), index)
        self.context.outbox.send(Outgoing(topic=topic, payload=data, retain=True, done=done))

    def _on_cleared(self, name: str) -> None:
        # A rollback may have published the export again before the broker confirmed that its chunks were cleared.
        if name != self._current:
            self._chunks.pop(name, None)
            self._save()

    def _save(self) -> None:
        self.context.outbox.store.put_document(_EXPORTS_DOCUMENT, codec.encode(_Exports(self._chunks)))


def _export(release: Release, blobs: BlobStore) -> bytes:
    """Return the inference-only file of a release. For an imported model, that is the written-back file.

    Raises:
        ConfigError: The model has no TFLite graph, cannot be written back, or is too large.
    """
    # Import late, so that fleets without microcontrollers do not load LiteRT's schema.
    from fleetfed.models.export.inference import make_inference_file

    card = ModelCard.decode(unwrap(release.card, blobs.get(release.card.digest)))
    if not card.signatures:
        raise ConfigError(f"model {card.name} has weights but no TFLite graph. Turn release.micro off.")
    trained = unwrap(release.file, blobs.get(release.file.digest))
    if card.origin is None:
        file = make_inference_file(trained)
    else:
        written = write_back(trained, card)
        file = written.data
        if written.warning:
            _log.warning("version %d: %s", release.version, written.warning)
    if len(file) > limits.MAX_MICRO_FILE_BYTES:
        raise ConfigError(
            f"its export has {len(file)} bytes, but the limit is {limits.MAX_MICRO_FILE_BYTES}. Use a smaller model."
        )
    return file
