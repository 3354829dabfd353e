"""The format of an application's `example_store`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.box_stored import with_class_numbers
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.named_arrays import usable_batches
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.splitting.fingerprints import Fingerprints

SUFFIXES: Final = ()


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a path is the directory of a store."""
    return example_store.is_store(path)


def read(intake: Intake, path: Path, targets: Targets) -> Iterator[Examples]:
    """Yield the examples that have not expired. Only a model whose features are cached needs their origins."""
    needs_origins = bool(targets.card and targets.card.features)
    batches = with_class_numbers(example_store.batches(path, intake), intake, targets)
    for batch in usable_batches(batches, intake, targets):
        yield batch if needs_origins else replace(batch, origins=None)


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a number that identifies each example."""
    return example_store.fingerprints(path)
