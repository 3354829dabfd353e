"""Measure the baselines of the release gate and the divergence guard again after the validation set has changed."""

from __future__ import annotations

import logging
import math

from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.training.evaluate import validate
from fleetfed.cloud_coordinator.coordinator.training.guard import DivergenceGuard
from fleetfed.shared.errors import ConfigError, StorageError, TooOldError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.blobs import unwrap
from fleetfed.shared.wire.metric import Score

_log = logging.getLogger(__name__)


def revalidate(registry: ModelRegistry, guard: DivergenceGuard) -> None:
    """Replace the baselines if the latest version no longer gets its stored score. Call this at the start."""
    versions = registry.versions
    blobs = registry.context.blobs
    store = registry.context.store
    evaluator = versions.evaluator
    latest = versions.latest
    if evaluator is None or latest is None or latest.file is None:
        return
    try:
        found = dict(validate(evaluator, blobs.get(latest.file), versions.card(latest)).values)
        same = all(math.isclose(found[name], latest.metrics.get(name, math.nan), rel_tol=1e-4) for name in found)
        if same or not all(map(math.isfinite, found.values())):
            return
        released = {}
        for release in registry.releases.named:
            file, card = (unwrap(ref, blobs.get(ref.digest)) for ref in (release.file, release.card))
            released[release.version] = dict(validate(evaluator, file, ModelCard.decode(card)).values)
    except (ConfigError, StorageError, TooOldError) as error:
        _log.warning("the stored scores cannot be checked against the validation set: %s", error)
        return
    _log.info("the validation set has changed, so the latest version and the releases were evaluated again")
    with store.transaction():
        for number, metrics in released.items():
            if (record := store.version(number)) is not None:
                store.set_metrics(number, record.metrics | metrics)
        registry.add_metrics(found)
        guard.restart(versions.recent[0])
        registry.store_releases(registry.releases.revalidated({n: Score.of(each) for n, each in released.items()}))
