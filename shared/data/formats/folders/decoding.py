"""What the decoders of pictures and of sound share: finding the shape of an example."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.intake import most_frequent

Shape = tuple[int, ...]


def most_frequent_header(read_header: Callable[[Path], Shape], sample: list[Path], fields: int) -> Shape:
    """Return the most frequent value of each field; 1 if no file can be read."""
    headers = []
    for path in sample:
        with suppress(Exception):
            headers.append(read_header(path))
    return tuple(most_frequent((header[field] for header in headers), default=1) for field in range(fields))


def required_shape(config: DataConfig, targets: Targets) -> Shape:
    """Return the configured shape of an example, or else the model's; empty if the files determine the shape."""
    if config.shape:
        return config.shape
    if targets.card and targets.card.inputs and not config.processing:
        return targets.card.inputs[0].shape
    return ()
