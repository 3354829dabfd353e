"""Publish the retained messages of the coordinator's site: manifest, object chunks, plan and results.

Rules (`docs/reference/protocol.md`, "General rules", 4):

- Chunks precede the manifest that names them, and the manifest precedes the plan that trains from it.
- A round's results precede its end and the next plan. A device must know the result of its last update before it trains
  again.
- An object is stored in the database before its first chunk is sent, so that after a crash every chunk that the broker
  may hold is known and can be cleared.
- Chunks are cleared once neither of the last two manifests names them, but only after the current manifest is
  published.
- Everything is queued at every start. The MQTT session republishes a message whenever the broker may have lost it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, decode_stored_message
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import part_count, part_size, wrap
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import BlobRef, Manifest, Need
from fleetfed.shared.wire.topics import Broadcast, SiteTopics

MANIFEST_DOCUMENT: Final = "manifest"
PREVIOUS_MANIFEST_DOCUMENT: Final = "previous_manifest"
PLAN_DOCUMENT: Final = "plan"
PLAN_QUARANTINE_DOCUMENT: Final = "plan_quarantine"
RESULTS_DOCUMENT: Final = "results"

_MIN_CHUNK_REPUBLISH_INTERVAL_MS: Final = 2_000


class Publisher:
    """The retained messages of the coordinator's site, which are sent in the order of the calls.

    Args:
        topics: The topics of the coordinator's site.
        store, blobs: The database and the store of large objects.
        send: Queues a packet for the broker.
        chunk: The maximum chunk size, in bytes.
    """

    def __init__(
        self,
        topics: SiteTopics,
        *,
        store: CoordinatorStore,
        blobs: BlobStore,
        send: Callable[[Outgoing], None],
        chunk: int,
    ) -> None:
        self._max_chunk_bytes = chunk
        self._topics = topics
        self._store = store
        self._blobs = blobs
        self._send = send
        self._republished_at: dict[tuple[bytes, int], int] = {}
        self._published = store.published()
        self._current = self._load_manifest(MANIFEST_DOCUMENT)
        self._previous = self._load_manifest(PREVIOUS_MANIFEST_DOCUMENT)

    @property
    def manifest(self) -> Manifest | None:
        """The current manifest, or None before the first version."""
        return None if self._current is None else self._current.manifest

    @property
    def has_large_chunks(self) -> bool:
        """Whether the current manifest names chunks that are too large, because the chunk size was lowered since."""
        return self._current is not None and not all(map(self._fits, self._current.refs))

    def fit_chunks(self, manifest: Manifest) -> Manifest:
        """Return the manifest with all objects split into chunks that fit. Published chunks are kept if they fit.

        It also keeps the current manifest's ``allow_low_score``, which changes only with the run.
        """

        def fit(ref: BlobRef) -> BlobRef:
            ref = self._published.get(Digest(ref.digest), ref)
            if self._fits(ref):
                return ref
            return wrap(self._blobs.get(ref.digest), raw_size=ref.raw_size, chunk=self._max_chunk_bytes).ref

        return replace(
            manifest,
            card=fit(manifest.card),
            full=fit(manifest.full),
            patches=tuple(replace(patch, blob=fit(patch.blob)) for patch in manifest.patches),
            releases=tuple(
                replace(release, card=fit(release.card), file=fit(release.file)) for release in manifest.releases
            ),
            allow_low_score=self._current is not None and self._current.manifest.allow_low_score,
        )

    def _fits(self, ref: BlobRef) -> bool:
        return part_size(ref, 0) <= self._max_chunk_bytes

    def store_manifest(self, message: bytes) -> None:
        """Store a signed manifest as the current one, and record its objects as published."""
        with self._store.transaction():
            previous = self._current
            self._current = _SignedManifest(message, _decode_manifest(message))
            self._store.put_document(MANIFEST_DOCUMENT, message)
            # If only the releases changed, keep the previous version's manifest, so that its objects stay available.
            if previous is not None and previous.manifest.version != self._current.manifest.version:
                self._store.put_document(PREVIOUS_MANIFEST_DOCUMENT, previous.message)
                self._previous = previous
            for ref in self._current.refs:
                if (published := self._published.get(Digest(ref.digest))) != ref:
                    if published is not None:
                        self._store.drop_published([Digest(ref.digest)])
                    self._store.add_published(ref)
                    self._published[Digest(ref.digest)] = ref

    def publish_model(self) -> None:
        """Publish the current manifest after its new objects, and clear the chunks of obsolete ones."""
        if self._current is None:
            return
        old = set() if self._previous is None else {ref.digest for ref in self._previous.refs}
        self._publish_chunks(ref for ref in self._current.refs if ref.digest not in old)
        self._retain(Broadcast.MODEL, self._current.message)
        self._clear(old | {ref.digest for ref in self._current.refs})

    def publish_plan(self) -> None:
        """Publish the plan's quarantine list, then the stored plan, or its `RoundEnd` if the round is over."""
        if quarantine_list := self._store.document(PLAN_QUARANTINE_DOCUMENT):
            self._retain(Broadcast.QUARANTINE, quarantine_list)
        self._retain_document(PLAN_DOCUMENT, Broadcast.PLAN)

    def publish_end(self) -> None:
        """Publish the results of the last rounds, then the `RoundEnd` that replaces the last plan."""
        self._retain_document(RESULTS_DOCUMENT, Broadcast.RESULTS)
        self.publish_plan()

    def publish_all(self) -> None:
        """Publish all durable retained messages: a new process does not know which of them the broker has."""
        if self._current is not None:
            signed = (self._current,) if self._previous is None else (self._previous, self._current)
            refs = {ref.digest: ref for signed_manifest in signed for ref in signed_manifest.refs}
            self._publish_chunks(refs.values())
            self._retain(Broadcast.MODEL, self._current.message)
            self._clear(set(refs))
        self.publish_end()

    def need(self, need: Need, now: Milliseconds) -> int:
        """Republish the chunks that a member is missing, and return their number.

        Such requests are unsigned, so only published objects are served, each chunk at most every two seconds.
        """
        ref = self._published.get(Digest(need.digest))
        if ref is None or not self._blobs.has(ref.digest):
            return 0
        self._republished_at = {
            key: served_at
            for key, served_at in self._republished_at.items()
            if now - served_at < _MIN_CHUNK_REPUBLISH_INTERVAL_MS
        }
        indexes = [i for i in need.missing if i < part_count(ref) and (ref.digest, i) not in self._republished_at]
        for index in indexes:
            self._republished_at[ref.digest, index] = now
            self._publish_chunk(ref, index)
        return len(indexes)

    def _load_manifest(self, name: str) -> _SignedManifest | None:
        message = self._store.document(name)
        return None if message is None else _SignedManifest(message, _decode_manifest(message))

    def _on_cleared(self, digest: Digest) -> None:
        # A rollback may have published the object again before the broker confirmed that its chunks were cleared.
        named = (ref for signed in (self._current, self._previous) if signed is not None for ref in signed.refs)
        if any(ref.digest == digest for ref in named):
            return
        self._published.pop(digest, None)
        self._store.drop_published([digest])

    def _retain_document(self, name: str, broadcast: Broadcast) -> None:
        message = self._store.document(name)
        if message is not None:
            self._retain(broadcast, message)

    def _retain(self, broadcast: Broadcast, payload: bytes) -> None:
        self._send(Outgoing(topic=self._topics.broadcast(broadcast), payload=payload, retain=True))

    def _publish_chunks(self, refs: Iterable[BlobRef]) -> None:
        for ref in filter(self._fits, refs):
            for index in range(part_count(ref)):
                self._publish_chunk(ref, index)

    def _publish_chunk(self, ref: BlobRef, index: int) -> None:
        topic = self._topics.blob(ref.digest, index)
        self._send(Outgoing(topic=topic, payload=partial(self._blobs.chunk, ref, index), retain=True))

    def _clear(self, keep: set[bytes]) -> None:
        for digest, ref in list(self._published.items()):
            if digest in keep:
                continue
            count = part_count(ref)
            for index in range(count):
                topic = self._topics.blob(digest, index)
                done = partial(self._on_cleared, digest) if index == count - 1 else None
                self._send(Outgoing(topic=topic, payload=b"", retain=True, done=done))


@dataclass(frozen=True, slots=True)
class _SignedManifest:
    """A signed manifest and its decoded content."""

    message: bytes
    manifest: Manifest

    @property
    def refs(self) -> list[BlobRef]:
        return refs_of(self.manifest)


def refs_of(manifest: Manifest) -> list[BlobRef]:
    """Return references to all objects that a manifest names."""
    released = (ref for release in manifest.releases for ref in (release.card, release.file))
    return [manifest.card, *(patch.blob for patch in manifest.patches), manifest.full, *released]


def _decode_manifest(message: bytes) -> Manifest:
    return decode_stored_message(message, Manifest)[0]
