"""Create the model versions that an operator asks for: from a file, an older version or a release.

The functions are slow, so they are called in a worker thread. They return a record, and add nothing to `Versions`.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.tables import Origin, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.clips import first_clips
from fleetfed.cloud_coordinator.coordinator.training.evaluate import validate
from fleetfed.cloud_coordinator.coordinator.training.probe import check_runs
from fleetfed.cloud_coordinator.coordinator.training.versions import (
    FILE_COMPRESSION_LEVEL,
    PATCH_COMPRESSION_LEVEL,
    Versions,
)
from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.rebuilt import in_fleets_file
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import (
    ConfigError,
    LocalProtocolError,
    RejectReason,
    RemoteProtocolError,
    StorageError,
)
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.chance import has_trained_head
from fleetfed.shared.model.recipe import choose_recipe, with_recipe, without_recipe
from fleetfed.shared.model.step import step_bound, step_rms
from fleetfed.shared.model.table import WeightTable, read_weights
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.patch.file_patch import make_file_patch
from fleetfed.shared.training.rehearsal import measure_agreement
from fleetfed.shared.trust.policy import OtherCards
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.blobs import make_publishable, publishable_card, unwrap
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.metric import CHANCE_ACCURACY_KEY

_log = logging.getLogger(__name__)

_MANIFEST_FULL_FILE_EQUIVALENTS: Final = 4
"""A manifest lists chunks for up to four times the file's size: the file, its patches, and two releases."""
_MANIFEST_OVERHEAD_BYTES: Final = 8 * limits.KIB
_MAX_PATCH_TO_FILE_SIZE_RATIO: Final = 0.8
"""A patch to an uploaded or restored file is published only up to this fraction of the file's size, because gateways
and new devices fetch both the patch and the file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceModel:
    """A checked model file with its card.

    Attributes:
        file: The content of the .tflite.
        card: The decoded model card.
        encoded_card: The content of the card's file.
        patch: A patch from an earlier file to this one (`fleetfed model export --after`), or empty.
    """

    file: bytes
    card: ModelCard
    encoded_card: bytes
    patch: bytes = b""


def of_file(versions: Versions, source: SourceModel, now: Milliseconds) -> VersionRecord:
    """Evaluate a model file and store its objects; return the record of its version.

    Raises:
        ConfigError: The file cannot be run, its weights or metrics are not finite, it is too large to publish, or
            the policy does not allow its card.
        RemoteProtocolError: `LARGE_STEP`: devices would reject it because of the policy's ``largest_step``.
    """
    source = _as_known_build(versions, source)
    versions.check_card(publishable_card(source.encoded_card).ref, source.card.name)
    record = _full_version(versions, source, versions.latest_number, now)
    if has_trained_head(source.file, source.card) and not source.card.added_classes:
        record = replace(record, metrics=record.metrics | {CHANCE_ACCURACY_KEY: 1 / source.card.classes})
    return _with_patch(versions, record, source.patch)


def _as_known_build(versions: Versions, source: SourceModel) -> SourceModel:
    """Return the fleet's own build of a model with the source's weights, unless the policy names the source's card.

    A model that is built again with other weights can get another card. With that, it would count as another
    architecture, which the policy rejects and which devices cannot compare with the release.
    """
    if publishable_card(source.encoded_card).ref.digest in versions.policy().cards:
        return source
    built = BuiltModel(data=source.file, card=source.card)
    for known in _known_builds(versions, source):
        if known.card == source.card:
            break
        source.card.check_file(source.file)
        file = in_fleets_file(built, BuiltModel(data=known.file, card=known.card))
        if file is not None:
            _log.warning(
                "model %s keeps the fleet's card, so it counts as having arrived %s, and devices rehearse %s. "
                "See docs/how-to/releases.md",
                known.card.name,
                "trained" if known.card.arrived_trained else "untrained",
                "blends with the fleet's first weights" if known.card.blends else "no blends",
            )
            return replace(known, file=file, patch=source.patch)
    return source


def _known_builds(versions: Versions, source: SourceModel) -> Iterator[SourceModel]:
    """Yield the builds that may be of the source's model, starting with the latest version."""
    if (latest := versions.latest) is not None and latest.file is not None:
        # Publishing is the remedy for a version that cannot be read.
        with suppress(ConfigError, StorageError):
            file, encoded = versions.blobs.get(latest.file), versions.blobs.get(latest.card)
            yield SourceModel(file=file, card=versions.card(latest), encoded_card=encoded)
    # The policy has only digests, and an older version's file may be gone. So this card is guessed.
    flipped = replace(without_recipe(source.card), arrived_trained=not source.card.arrived_trained)
    policy = versions.policy()
    # Named tensors, and the builds of earlier releases, have no recipe's optimizer.
    for card in (flipped, with_recipe(flipped, choose_recipe(flipped))):
        digest = publishable_card(card.encode()).ref.digest
        was_used = any(record.card_ref.digest == digest for record in versions.recent)
        if policy.allows_card(digest) and (was_used or policy.other_cards is OtherCards.NONE):
            yield replace(source, card=card, encoded_card=card.encode())


def of_fleet(versions: Versions, source: SourceModel, parent: int, now: Milliseconds) -> VersionRecord:
    """Return the record for a model file that the fleet has but the database lacks. It follows ``parent``.

    Raises:
        ConfigError: As `of_file`.
    """
    record = _full_version(versions, source, parent, now)
    # For a trained model, the previous version's clips fit better than clips estimated from the weights.
    return (
        replace(record, clips=versions.recent[0].clips)
        if versions.recent and versions.recent[0].card == record.card
        else record
    )


def _full_version(versions: Versions, source: SourceModel, parent: int, now: Milliseconds) -> VersionRecord:
    source.card.check_file(source.file)
    try:
        # Use the state directory for scratch files, because a container's /tmp may be too small for a model.
        check_runs(source.file, source.card, scratch=versions.config.state)
    except OSError as error:
        raise StorageError(f"model {source.card.name} cannot be tested before it is published: {error}") from error
    metrics = {} if versions.evaluator is None else validate(versions.evaluator, source.file, source.card).values
    if not all(math.isfinite(value) for value in metrics.values()):
        raise ConfigError(
            f"model {source.card.name} was not published, because its loss on the validation set is not finite"
        )
    try:
        weights = read_weights(source.file, source.card.table)
        clips = first_clips(weights, source.card, versions.config.clips)
        full = make_publishable(source.file, level=FILE_COMPRESSION_LEVEL, chunk=versions.chunk_bytes)
        card = publishable_card(source.encoded_card, chunk=versions.chunk_bytes)
    except (ValueError, LocalProtocolError) as error:
        raise ConfigError(f"model {source.card.name}: {error}") from error
    manifest_bytes = _MANIFEST_FULL_FILE_EQUIVALENTS * len(full.ref.parts) + _MANIFEST_OVERHEAD_BYTES
    max_bytes = versions.config.broker.largest_retained
    if manifest_bytes > max_bytes:
        raise ConfigError(
            f"model {source.card.name} is too large for the broker: "
            f"its manifest can grow to {manifest_bytes} bytes, but "
            f"the [broker] profile and chunk_kib settings limit it to {max_bytes:.0f} bytes. Use a smaller model "
            "or a different broker"
        )
    file, card_name, *_ = versions.blobs.put(source.file, source.encoded_card, full.data, card.data)
    return VersionRecord(
        version=parent + 1,
        parent=parent,
        origin=Origin.PUBLISHED,
        name=source.card.name,
        sha256=hashlib.sha256(source.file).digest(),
        size=len(source.file),
        file=file,
        card=card_name,
        card_ref=card.ref,
        full_ref=full.ref,
        metrics=metrics | measure_agreement(source.file, source.card),
        created=now,
        clips=clips,
    )


def of_version(versions: Versions, source: VersionRecord, now: Milliseconds) -> VersionRecord:
    """Return the record of a rollback: a new version with an old file.

    A built-in server optimizer starts anew, because its old momentum points toward the versions that are undone. A
    custom one continues from its state at the old version.

    Raises:
        ConfigError: The old file is no longer kept, or its card is not understood or not allowed.
        RemoteProtocolError: `LARGE_STEP`: devices would reject it because of the policy's ``largest_step``.
    """
    if source.file is None:
        raise ConfigError(f"the file for version {source.version} is no longer kept. See storage.keep_versions.")
    # Raise now if this FleetFed version does not understand the card, because no round could use it.
    versions.card(source)
    full = make_publishable(versions.blobs.get(source.file), level=FILE_COMPRESSION_LEVEL, chunk=versions.chunk_bytes)
    # Recreate the published card, which is gone if another architecture was published in the meantime.
    card = publishable_card(versions.blobs.get(source.card), chunk=versions.chunk_bytes)
    versions.check_card(card.ref, source.name)
    versions.blobs.put(full.data, card.data)
    parent = versions.recent[0].version
    scores = {}
    if versions.evaluator is not None:
        # The validation set may have changed since the old version was scored.
        scores = validate(versions.evaluator, versions.blobs.get(source.file), versions.card(source)).values
    record = replace(
        source,
        metrics={**source.metrics, **scores},
        version=parent + 1,
        parent=parent,
        origin=Origin.ROLLBACK,
        source=source.version,
        state=source.state if versions.config.optimizer.factory else None,
        card_ref=card.ref,
        full_ref=full.ref,
        patch_ref=None,
        round=0,
        plan_hash=None,
        contributors=0,
        weight=0,
        created=now,
    )
    return _with_patch(versions, record)


def of_release(versions: Versions, release: Release, now: Milliseconds) -> VersionRecord:
    """Return the record of a rollback to a release that a restore has recovered without its version.

    Raises:
        ConfigError, RemoteProtocolError: As `of_file`.
    """
    file, card = (unwrap(ref, versions.blobs.get(ref.digest)) for ref in (release.file, release.card))
    record = of_file(versions, SourceModel(file=file, card=ModelCard.decode(card), encoded_card=card), now)
    return replace(record, origin=Origin.ROLLBACK, source=release.version)


def _with_patch(versions: Versions, record: VersionRecord, patch: bytes = b"") -> VersionRecord:
    """Attach a patch against the latest version, unless it is too large. A correct ``patch`` is reused."""
    latest = versions.latest
    if latest is None or latest.file is None or record.file is None:
        return record
    policy = versions.policy()
    description = f"version {record.version}"
    bound = step_bound(policy)
    is_rollback = record.origin is Origin.ROLLBACK
    bounded = bound.max_rms and record.sha256 not in bound.models
    # Devices can apply patches only while the model card stays the same.
    if record.card != latest.card:
        # Otherwise, switching to another architecture and back would allow arbitrary weights.
        if bounded and not is_rollback and policy.other_cards is not OtherCards.ANY:
            raise RemoteProtocolError(
                RejectReason.LARGE_STEP, f"the policy does not allow the weights of {description}"
            )
        return record
    before = versions.blobs.get(latest.file)
    after = versions.blobs.get(record.file)
    card = versions.card(record)
    if bounded:
        change_rms = step_rms(before, after, card.table, card.statistics)
        if is_rollback:
            record = replace(record, version=latest.version + bound.versions_for(change_rms))
        bound.check(change_rms, versions=record.version - latest.version, description=description)
    assert record.full_ref is not None
    if not _patch_produces(patch, before, after, card.table):
        patch = make_file_patch(before, after)
    published_patch = make_publishable(patch, level=PATCH_COMPRESSION_LEVEL, chunk=versions.chunk_bytes)
    if published_patch.ref.size > _MAX_PATCH_TO_FILE_SIZE_RATIO * record.full_ref.size:
        return record
    versions.blobs.put(published_patch.data)
    return replace(
        record,
        patch_ref=published_patch.ref,
        full_ref=record.full_ref if versions.full_file_is_due(published_patch.ref) else None,
    )


def _patch_produces(patch: bytes, before: bytes, after: bytes, table: WeightTable) -> bool:
    try:
        return apply_patch(before, table, patch) == after
    except RemoteProtocolError:
        return False


def read_model(file: Path, card: Path) -> SourceModel:
    """Read a model file, its card and, if there is one, the patch in the same directory.

    Raises:
        ConfigError: A file is missing or too large, or the card does not match the model file.
    """
    content = _read_limited(file, limits.MAX_BLOB_BYTES, "the .tflite file created by `fleetfed model build`")
    encoded = _read_limited(card, limits.MAX_MANIFEST_BYTES, "the card created by `fleetfed model build`")
    try:
        parsed = ModelCard.decode(encoded)
        parsed.check_file(content)
    except RemoteProtocolError as error:
        raise ConfigError(f"{card}: {error}. Build the model again.") from error
    patch_file = file.with_suffix(".patch")
    patch = (
        _read_limited(patch_file, limits.MAX_BLOB_BYTES, "the patch created by `fleetfed model export`")
        if patch_file.exists()
        else b""
    )
    return SourceModel(file=content, card=parsed, encoded_card=encoded, patch=patch)


def _read_limited(path: Path, limit: int, description: str) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(limit + 1)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}. Specify {description}.") from error
    if not 0 < len(data) <= limit:
        raise ConfigError(f"{path} must be between 1 and {limit} bytes long. Specify {description}.")
    return data
