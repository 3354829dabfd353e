"""The model registry: stores versions and releases, and keeps the signed manifest consistent with them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.privacy.budget import PrivacyBudget
from fleetfed.cloud_coordinator.coordinator.publishing.retained import Publisher
from fleetfed.cloud_coordinator.coordinator.release.collapse import collapse, held_out_score, large_fall
from fleetfed.cloud_coordinator.coordinator.release.log import RELEASES, ReleaseLog, ReleaseRecord, ReleaseStage
from fleetfed.cloud_coordinator.coordinator.storage.ownership import Ownership
from fleetfed.cloud_coordinator.coordinator.storage.tables import Origin, VersionRecord, cost_metrics
from fleetfed.cloud_coordinator.coordinator.training.guard import chance_of
from fleetfed.cloud_coordinator.coordinator.training.shift import DATA_SHIFT, at_shift, shift_between, shift_of
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions, manifest_of
from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.blobs import unwrap
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.metric import UNCONFIRMED, Metric, Score, worse_by

_PUBLISHED: Final = "published"
_SEARCHED: Final = 50
"""The most versions among which a good one is sought."""


@dataclass(kw_only=True, eq=False)
class ModelRegistry:
    """The durable model versions and releases.

    Attributes:
        releases: The release history. Change it with `change_releases`.
        ownership: Decides whether this database may delete objects.
    """

    context: Context
    versions: Versions
    publisher: Publisher
    privacy: PrivacyBudget
    releases: ReleaseLog = field(init=False)
    ownership: Ownership = field(init=False)

    def __post_init__(self) -> None:
        self.releases = self.context.store.decoded_document(RELEASES, ReleaseLog, what="release log") or ReleaseLog()
        self.ownership = Ownership(self.context.store, self.context.blobs)
        self.ownership.renew()

    @property
    def released_version(self) -> int:
        """The version that applications use, except on canary devices. It is 0 before the first release."""
        record = self.releases.last(ReleaseStage.ACTIVE)
        return 0 if record is None else record.release.version

    def promote_command(self, version: int) -> str:
        """Return the command line that releases a version of this task."""
        return self.command(f"release promote {version}")

    def command(self, words: str) -> str:
        """Return a command line for this task."""
        return f"fleetfed {words}{f' --task {self.context.task}' if self.context.task else ''}"

    def add_version(self, record: VersionRecord, released: ReleaseLog | None = None) -> None:
        """Store a version with its signed manifest; the caller publishes it (`events.ModelStored`).

        Args:
            record: The new version.
            released: The changed release history, if the version comes with a release.
        """
        if record.origin is not Origin.ROUND:
            record = self._with_privacy_cost(record)
        with self.context.store.transaction():
            self.context.store.add_version(record)
            self.context.store.after_commit(self.ownership.renew)
            self.versions.add(record)
            if released is not None:
                self.store_releases(released)
            self.store_manifest(record.created)

    def _with_privacy_cost(self, record: VersionRecord) -> VersionRecord:
        """Add the cost of all rounds so far. Neither a rollback nor another file undoes what members have seen."""
        last_round = max((round_.number for round_ in self.context.store.rounds(limit=1)), default=0)
        statement = self.privacy.statement(last_round)
        if statement is None:
            return record
        metrics = {name: value for name, value in record.metrics.items() if name != "epsilon"}
        return replace(record, metrics=metrics | cost_metrics(statement))

    def add_published(self, record: VersionRecord) -> None:
        """Store a version that an operator chose to train from. Only a fleet's first trained model is also released."""
        log = replace(self.releases, restarted=record.version)
        if record.origin is Origin.ROLLBACK and self._is_released(record):
            # Training continues from the model that applications use, so its versions are released as usual.
            log = replace(log, restarted=min(self.releases.restarted, self.released_version))
        is_first = not log.records and not log.held and record.origin is Origin.PUBLISHED
        if is_first and not self.versions.has_random_weights(record) and not self._collapse_against(record, (), None):
            log = log.add(
                self.versions.release_of(record), Score.of(record.metrics), now=record.created, reason=_PUBLISHED
            )
        self.add_version(record, log)

    def _is_released(self, record: VersionRecord) -> bool:
        """Return whether a version is identical to the active release."""
        used = self.releases.last(ReleaseStage.ACTIVE)
        if used is None:
            return False
        return (used.release.sha256, used.release.card.digest) == (record.sha256, record.card_ref.digest)

    def has_caught_up(self, record: VersionRecord, monitor: Metric | None, tolerance: float) -> bool:
        """Return whether a version after a rollback is as good as a release that has only an unconfirmed score."""
        start = self.context.store.version(self.releases.restarted)
        score = held_out_score(record.metrics, monitor)
        if start is None or start.origin is not Origin.ROLLBACK or score is None:
            return False
        released = held_out_score(self._comparable_with(record.metrics)(self.released_version), score.metric)
        if released is None or released.confirmed:
            return False
        return worse_by(released.value, score.value, score.metric) <= tolerance

    def latest_scored(self, monitor: Metric | None) -> VersionRecord | None:
        """Return the latest version of the model being trained that has a score, or None."""
        for record in self.versions.recent:
            if record.version >= self.releases.restarted and Score.of(record.metrics, monitor) is not None:
                return record
        return None

    def good_version(self, monitor: Metric | None) -> VersionRecord | None:
        """Return a kept version to train from after a collapse: the active release, or else the latest good one."""
        store = self.context.store
        for record in (store.version(self.released_version), *store.versions(limit=_SEARCHED)):
            if record is None or record.file is None or record.version < self.releases.restarted:
                continue
            if Score.of(record.metrics, monitor) is not None and not self.collapse_of(record, monitor):
                return record
        return None

    def collapse_of(self, record: VersionRecord, monitor: Metric | None) -> str:
        """Return how a recent version has collapsed, or an empty string."""
        if self.released_version:
            others = self.releases.reference_versions(self.metrics_of)
        else:
            others = {each.version for each in self.versions.recent if each.version >= self.releases.restarted}
        others.discard(record.version)
        # The score of a model that was trained elsewhere counts twice; see `Quality.is_pretrained`.
        pretrained = {each.release.version for each in self.releases.records if each.reason == _PUBLISHED}
        return self._collapse_against(record, [*others, *(others & pretrained)], monitor)

    def _collapse_against(self, record: VersionRecord, others: Iterable[int], monitor: Metric | None) -> str:
        chance = chance_of(self.versions.card(record))
        references = map(self._comparable_with(record.metrics), others)
        found = collapse(record.metrics, references, chance=chance, monitor=monitor)
        return found and f"version {record.version} {found}"

    def rollback_obstacle(self, monitor: Metric | None) -> str:
        """Return why a rollback must not restore the previous release, or an empty string."""
        previous = self.releases.last(ReleaseStage.REPLACED)
        # A canary release can always be withdrawn, or it would reach all devices after its trial period.
        if previous is None or self.releases.last(ReleaseStage.CANARY) is not None:
            return ""
        try:
            flaw = self._flaw(previous, monitor)
        except (RemoteProtocolError, StorageError) as error:
            flaw = f"cannot be read: {error}"
        return flaw and f"the previous release (version {previous.release.version}) {flaw}"

    def _flaw(self, record: ReleaseRecord, monitor: Metric | None) -> str:
        """Return why an earlier release is useless to applications, or an empty string."""
        release = record.release
        blobs = self.context.blobs
        card = ModelCard.decode(unwrap(release.card, blobs.get(release.card.digest)))
        version = self.context.store.version(release.version)
        metrics = self.metrics_of(release.version)
        is_of_round = version is not None and version.origin is Origin.ROUND
        if not is_of_round and is_untrained(unwrap(release.file, blobs.get(release.file.digest)), card):
            return "is untrained"
        # A release has not collapsed just because later ones are better.
        before = self._on_same_data(self.releases.before(record), metrics)
        score = Score.of(metrics, monitor)
        if score is not None and before.is_worse(score, large_fall(score.metric)):
            return f"has {score.metric} {score.value:.4g}, which is far worse than an earlier release"
        earlier = [number for number in before.reference_versions(self.metrics_of) if number < release.version]
        return collapse(metrics, map(self._comparable_with(metrics), earlier), chance=chance_of(card), monitor=monitor)

    def metrics_of(self, version: int) -> dict[str, float]:
        """Return the metrics of a version, or none if it is unknown."""
        record = self.context.store.version(version)
        return {} if record is None else record.metrics

    def baselines_for(self, record: VersionRecord, monitor: Metric) -> ReleaseLog:
        """Return the releases with scores that this version's can be compared with. Do not store them."""
        return self._on_same_data(self.releases.rescored(monitor, self.metrics_of), record.metrics)

    def _on_same_data(self, log: ReleaseLog, metrics: Mapping[str, float]) -> ReleaseLog:
        return log.with_held_out_scores(self._comparable_with(metrics)) if shift_of(metrics) else log

    def _comparable_with(self, metrics: Mapping[str, float]) -> Callable[[int], Mapping[str, float]]:
        """Return a `metrics_of` that estimates the scores on the data of these metrics."""
        return lambda version: at_shift(self.metrics_of(version), shift_of(metrics))

    def data_shift(self, measured: Mapping[str, float]) -> dict[str, float]:
        """Return the latest version's data shift after a new measurement, as a metric; or nothing if it stays 0."""
        latest = self.versions.recent[0]
        inherited = shift_of(self.metrics_of(latest.source or latest.parent))
        shift = latest.metrics.get(DATA_SHIFT, inherited)
        updated = max(0.0, shift + self._change_of_data(latest, measured))
        return {DATA_SHIFT: updated} if updated or shift else {}

    def _change_of_data(self, record: VersionRecord, measured: Mapping[str, float]) -> float:
        """Return the shift since a version was last scored, or 0 if its scores cannot show one."""
        before = held_out_score(record.metrics, None)
        after = held_out_score(measured, None)
        if before is None or after is None or before.metric is not after.metric:
            return 0.0
        released = Score.of(self.metrics_of(self.released_version))
        needs_confirmation = after.confirmed or (released is not None and released.confirmed)
        if needs_confirmation and not (before.confirmed and after.confirmed):
            return 0.0
        change = shift_between(before, after)
        # What is harder for a collapsed model need not be harder for a good one.
        return 0.0 if change > 0 and self.collapse_of(record, None) else change

    def add_metrics(self, metrics: dict[str, float]) -> None:
        """Add the devices' measurements to the current version, in the surrounding transaction."""
        base = self.versions.recent[0]
        outdated = (UNCONFIRMED, Metric.ACCURACY.of_holdout_baseline) if metrics else ()
        merged = {name: value for name, value in base.metrics.items() if name not in outdated} | metrics
        merged |= self.data_shift(metrics)
        self.versions.recent[0] = replace(base, metrics=merged)
        self.context.store.set_metrics(base.version, merged)

    def change_releases(self, changed: ReleaseLog) -> None:
        """Store a changed release history, and publish a new manifest if the active releases have changed."""
        if changed == self.releases:
            return
        with self.context.outbox.transaction():
            named = self.releases.named
            self.store_releases(changed)
            if changed.named != named:
                self.store_manifest(self.context.clock())
                self.publisher.model()

    def amend_releases(self, changed: ReleaseLog) -> None:
        """Store a changed release history together with a version that was just added and is not published yet."""
        if changed == self.releases:
            return
        self.store_releases(changed)
        latest = self.versions.recent[0]
        for release in changed.named:
            if release.version == latest.version:
                # New devices then fetch the same whole file as those that lack the release.
                self.versions.recent[0] = replace(latest, full_ref=release.file)
                self.context.store.update_version(self.versions.recent[0])
        self.store_manifest(latest.created)

    def apply_policy(self) -> None:
        """Stop offering the releases whose model cards the policy does not allow."""
        self.change_releases(self.releases.keep_allowed(self.context.verifier.policy.allows_card))
        manifest = self.publisher.manifest
        if manifest is not None and len(manifest.releases) != len(self._offered):
            with self.context.outbox.transaction():
                self.store_manifest(self.context.clock())
                self.publisher.model()

    @property
    def _offered(self) -> tuple[Release, ...]:
        # Gateways would reject the whole manifest for a release whose card the owners have removed from the policy.
        return tuple(each for each in self.releases.named if self.context.verifier.policy.allows_card(each.card.digest))

    def store_releases(self, changed: ReleaseLog) -> None:
        """Store a release history in the surrounding transaction, without a new manifest."""
        self.releases = changed
        self.context.store.put_document(RELEASES, codec.encode(changed))

    def store_manifest(self, now: int) -> None:
        """Sign and store the manifest of the latest version."""
        manifest = manifest_of(self.versions.recent, available=self.context.blobs.has, releases=self._offered)
        manifest = self.publisher.fitted(manifest)
        self.publisher.store_manifest(self.context.signer.sign(MessageKind.MANIFEST, manifest, now=now).encode())

    def collect_blobs(self) -> None:
        """Delete the objects that are no longer needed, unless another database owns them."""
        if self.ownership.renew():
            self.context.blobs.collect(self.context.store.references() | self.releases.objects)
