"""Restart the divergence guard after the validation set has changed."""

from __future__ import annotations

import logging
import math

from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.training.evaluate import validate
from fleetfed.cloud_coordinator.coordinator.training.guard import DivergenceGuard
from fleetfed.shared.errors import ConfigError, StorageError, TooOldError

_log = logging.getLogger(__name__)


def revalidate(registry: ModelRegistry, guard: DivergenceGuard) -> None:
    """Restart the guard if the latest version no longer gets its stored score. Call this at startup."""
    versions = registry.versions
    blobs = registry.context.blobs
    store = registry.context.store
    evaluator = versions.evaluator
    latest = versions.latest
    if evaluator is None or latest is None or latest.file is None:
        return
    try:
        metrics = dict(validate(evaluator, blobs.get(latest.file), versions.card(latest)).values)
        is_unchanged = all(
            math.isclose(metrics[name], latest.metrics.get(name, math.nan), rel_tol=1e-4) for name in metrics
        )
        if is_unchanged or not all(map(math.isfinite, metrics.values())):
            return
    except (ConfigError, StorageError, TooOldError) as error:
        _log.warning("the stored scores cannot be checked against the validation set: %s", error)
        return
    _log.info("the validation set has changed, so the latest version was evaluated again")
    with store.transaction():
        registry.add_metrics(metrics)
        guard.restart(versions.recent[0])
