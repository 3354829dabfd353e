"""Provide the inputs on which an import measures and verifies a model."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.fitting.targets import UNUSED_LABELS_NOTE
from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.attachments import MAX_REHEARSAL_EXAMPLES
from fleetfed.shared.model.card import Input, ModelCard, Output, Task
from fleetfed.shared.model.table import INT32


def read_examples(source: Any, inputs: Sequence[Input]) -> tuple[Dataset, list[str]]:
    """Read examples as a device does. Return at most 256 of them in random order, and notes on suspicious values.

    Args:
        source: a path, a `DataConfig` or arrays, in any format that devices read. Targets are not needed.
        inputs: the model's inputs.

    Raises:
        ConfigError: the examples cannot be read, or do not fit the inputs.
    """
    unused = Output(shape=(), task=Task.NONE)
    card = ModelCard(
        name="",
        builder="",
        file_bytes=0,
        inputs=tuple(inputs),
        outputs=(unused,),
        batch=1,
        tensors=(),
        layout=b"",
        graph=b"",
    )
    if isinstance(source, str | Path):
        source = DataConfig(path=Path(source))
    if isinstance(source, DataConfig):
        data = dataset.declared_part(dataset.load(source, card), held_out=False)
    else:
        data = dataset.load(DataConfig(), card, arrays=source)
    sample = data.take(np.random.default_rng(0).permutation(len(data))[:MAX_REHEARSAL_EXAMPLES])
    return sample, [f"In the examples, {note}." for note in data.notes if note != UNUSED_LABELS_NOTE]


def random_examples(inputs: Sequence[Input], count: int) -> Array:
    """Return random examples within the inputs' ranges, or between 0 and 1, as `Model` takes them."""
    rng = np.random.default_rng(0)
    parts = {}
    for model_input in inputs:
        low, high = model_input.range or (0, 1)
        shape = count, *model_input.shape
        if model_input.dtype == INT32 or high - low == 255:
            parts[model_input.name] = rng.integers(int(low), int(high), shape, endpoint=True).astype(model_input.dtype)
        else:
            # Full-scale noise would saturate a quantized model in every example.
            amplitude = rng.uniform(0.1, 1, (count, *[1] * len(model_input.shape)))
            parts[model_input.name] = (rng.uniform(low, high, shape) * amplitude).astype(model_input.dtype)
    return join(parts) if len(parts) > 1 else parts[inputs[0].name]


def by_input(x: Array, inputs: Sequence[Input]) -> list[list[Array]]:
    """Split a batch into examples, each a list with one array per input."""
    return [[part_of(x, model_input.name)[row] for model_input in inputs] for row in range(len(x))]
