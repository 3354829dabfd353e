"""The format of an application's `example_store`."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.box_stored import with_class_numbers
from fleetfed.shared.data.fitting.inputs import from_raw
from fleetfed.shared.data.fitting.offered import real_values
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.named_arrays import usable_batches
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import reshape_examples

SUFFIXES: Final = ()


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a path is the directory of a store."""
    return example_store.is_store(path)


def read(intake: Intake, path: Path, targets: Targets) -> Iterator[Examples]:
    """Yield the examples that have not expired. Only a model whose features are cached needs their origins."""
    needs_origins = bool(targets.card and targets.card.features)
    has_offered = example_store.has_offered(path)
    if has_offered and (intake.config.scale or intake.config.processing):
        problem = f"{path} has offered inputs, which are already what the model takes"
        raise DataError(DataProblem.UNFIT, f"{problem}. Remove `{'scale' if intake.config.scale else 'processing'}`")
    batches = with_class_numbers(example_store.batches(path, intake), intake, targets)
    for is_offered, same_kind in itertools.groupby(batches, _is_offered):
        # The first offered input may get its label during this reading. It waits for the next.
        if has_offered or not is_offered:
            for batch in usable_batches(map(_without_mark, same_kind), intake, targets):
                fitted = _as_real_values(batch, targets, intake.where, is_offered=is_offered) if has_offered else batch
                yield fitted if needs_origins else replace(fitted, origins=None)


def _is_offered(batch: Examples) -> bool:
    return example_store.OFFERED_ARRAY_NAME in batch.inputs


def _without_mark(batch: Examples) -> Examples:
    return replace(batch, inputs={k: v for k, v in batch.inputs.items() if k != example_store.OFFERED_ARRAY_NAME})


def _as_real_values(batch: Examples, targets: Targets, where: str, *, is_offered: bool) -> Examples:
    """Give offered and added examples the model's shape and unit, so that they can be joined."""
    expected = targets.card.inputs if targets.card else ()
    parts = {}
    for index, (name, x) in enumerate(batch.inputs.items()):
        if expected and (reshaped := reshape_examples(x, expected[index].shape)) is not None:
            parts[name] = (real_values if is_offered else from_raw)(reshaped, expected[index], where)
        else:
            # Without a model, the unit is not known.
            parts[name] = (x[:, 0] if is_offered and x.ndim > 2 and x.shape[1] == 1 else x).astype(np.float32)
    return replace(batch, inputs=parts)


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a number that identifies each example."""
    return example_store.fingerprints(path)
