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
    batches = with_class_numbers(example_store.batches(path, intake), intake, targets)
    for is_offered, same_kind in itertools.groupby(batches, _is_offered):
        for batch in usable_batches(map(_without_mark, same_kind), intake, targets):
            fitted = _in_models_form(batch, intake, targets, is_offered=is_offered)
            yield fitted if needs_origins else replace(fitted, origins=None)


def _is_offered(batch: Examples) -> bool:
    return example_store.OFFERED_ARRAY_NAME in batch.inputs


def _without_mark(batch: Examples) -> Examples:
    return replace(batch, inputs={k: v for k, v in batch.inputs.items() if k != example_store.OFFERED_ARRAY_NAME})


def _in_models_form(batch: Examples, intake: Intake, targets: Targets, *, is_offered: bool) -> Examples:
    """Give offered and added examples one shape, so that they can be joined, and the offered ones real values."""
    config = intake.config
    if is_offered and (config.scale or config.processing):
        problem = f"{intake.where} has offered inputs, which are already what the model takes"
        raise DataError(DataProblem.UNFIT, f"{problem}. Remove `{'scale' if config.scale else 'processing'}`")
    expected = targets.card.inputs if targets.card and not config.processing else ()
    parts = {}
    for index, (name, x) in enumerate(batch.inputs.items()):
        if expected and (reshaped := reshape_examples(x, expected[index].shape)) is not None:
            parts[name] = real_values(reshaped, expected[index], intake.where) if is_offered else reshaped
        elif is_offered:
            # Without a model, the quantization is not known.
            parts[name] = (x[:, 0] if x.ndim > 2 and x.shape[1] == 1 else x).astype(np.float32)
        else:
            parts[name] = x
    return replace(batch, inputs=parts)


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a number that identifies each example."""
    return example_store.fingerprints(path)
