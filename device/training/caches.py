"""Manage a device's caches of decoded files and features. No entry outlives its example, even without rounds."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from fleetfed.device.config import DeviceConfig
from fleetfed.shared.data import sources
from fleetfed.shared.data.formats import cache, example_store, listing
from fleetfed.shared.data.isolation import ReadFailedError, read_isolated
from fleetfed.shared.system.logs import warn_once
from fleetfed.shared.training.feature_store import FeatureStore

_log = logging.getLogger(__name__)

_DECODED_DIRECTORY: Final = "decoded"
_FEATURES_FILE: Final = "features.db"
SWEEP_INTERVAL_SECONDS = 600.0
STORE_SWEEP_INTERVAL_SECONDS = 5.0
"""An `Examples` store is swept more often, so that ``forget`` takes effect soon. One query shows if it has changed."""


def with_cache(config: DeviceConfig) -> DeviceConfig:
    """Return a configuration whose data is read through the caches."""
    data = replace(config.data, cache=config.state / _DECODED_DIRECTORY, features=config.state / _FEATURES_FILE)
    return replace(config, data=data)


def delete_unused(config: DeviceConfig) -> None:
    """Delete the caches of the tasks that the device has left, because only a running task sweeps its own."""
    joined = {task.state for task in config.joined().values()}
    for state in {config.state, *config.state.glob("tasks/*/")} - joined:
        cache.delete_orphans(state / _DECODED_DIRECTORY, ())
        FeatureStore(state / _FEATURES_FILE, config.data).delete()


def _cached_sources(path: Path | None) -> Iterator[object]:
    if path:
        yield cache.log_identity(path)
        yield from listing.files(path)


def sweep(config: DeviceConfig, stop: threading.Event) -> None:
    """Delete the entries of deleted examples, now and at intervals until ``stop`` is set."""
    path = config.data.path
    features = config.state / _FEATURES_FILE
    swept_state: object = None
    while not stop.is_set():
        try:
            cache.delete_orphans(config.state / _DECODED_DIRECTORY, _cached_sources(path))
            # Also sweep when the features change: a running training may add those of a deleted example.
            if (state := (features.stat().st_mtime_ns, sources.stamp(config.data))) != swept_state:
                _sweep_features(config, check=swept_state is None)
                swept_state = state
        except FileNotFoundError:
            # Only a model with a frozen base has features.
            pass
        # No source may end this thread.
        except Exception as error:  # noqa: BLE001
            warn_once(_log, f"cannot delete the cached copies of deleted examples: {error}")
        for _ in range(math.ceil(SWEEP_INTERVAL_SECONDS / STORE_SWEEP_INTERVAL_SECONDS)):
            if stop.wait(min(SWEEP_INTERVAL_SECONDS, STORE_SWEEP_INTERVAL_SECONDS)) or (
                path and example_store.is_store(path)
            ):
                break


def _sweep_features(config: DeviceConfig, *, check: bool) -> None:
    features = FeatureStore(config.state / _FEATURES_FILE, config.data)
    try:
        read_isolated(config.data.path, partial(features.sweep, check=check), timeout=config.run.hang_seconds)
    except ReadFailedError as error:
        _log.warning("all cached features are deleted, because the examples cannot be read: %s", error)
        features.delete()
