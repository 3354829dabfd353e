"""Give a device its cache of decoded files, in which no copy outlives its file for long, even without rounds."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Final

from fleetfed.device.config import DeviceConfig
from fleetfed.shared.data import cache, media

_DIRECTORY: Final = "decoded"
SWEEP_SECONDS = 600.0


def with_cache(config: DeviceConfig) -> DeviceConfig:
    """Return a configuration whose data is read through the cache."""
    return replace(config, data=replace(config.data, cache=config.state / _DIRECTORY))


def sweep(config: DeviceConfig, stop: threading.Event) -> None:
    """Delete the copies of deleted files, now and at intervals until ``stop`` is set."""
    while not stop.is_set():
        cache.delete_orphans(config.state / _DIRECTORY, media.listing(config.data.path) if config.data.path else ())
        stop.wait(SWEEP_SECONDS)
