"""Read a PyTorch ``Dataset`` or ``DataLoader`` as the batches that a data function yields."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sized
from contextlib import contextmanager
from typing import Any

import numpy as np


def is_dataset(value: object) -> bool:
    """Return whether a value is a ``Dataset`` or a ``DataLoader``, without importing PyTorch."""
    data = sys.modules.get("torch.utils.data")
    # Hugging Face's datasets do not derive from PyTorch's.
    return data is not None and (isinstance(value, data.Dataset | data.DataLoader) or hasattr(value, "with_format"))


def from_tensor(value: Any) -> Any:
    """Return a PyTorch tensor as an array, and any other value unchanged."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.is_tensor(value):
        return value.numpy(force=True)
    return value


@contextmanager
def batches(source: Any, seed: int) -> Iterator[Iterator[Any]]:
    """Provide one pass over a dataset or loader.

    The seed makes random transforms give the same result in every pass. Examples are held out by their content, so
    without it a held-out example could be trained on in the next round.
    """
    from fleetfed.shared.model.torch.graph import seeded

    with seeded(seed):
        yield map(_as_batch, _read(source))


def _read(source: Any) -> Iterator[Any]:
    from torch.utils import data

    if not isinstance(source, data.DataLoader):
        is_indexable = isinstance(source, Sized) and not isinstance(source, data.IterableDataset)
        examples = source
        if is_indexable:
            examples = (source[index] for index in range(len(source)))
        for example in examples:
            if isinstance(example, tuple | list):
                yield [_with_batch_axis(part) for part in example]
            else:
                yield _with_batch_axis(example)
    elif source.batch_size and type(source.sampler) in (data.RandomSampler, data.SequentialSampler):
        # Rebuild the loader without options: the trainer shuffles, and `drop_last` would always drop the same examples.
        yield from data.DataLoader(source.dataset, source.batch_size, collate_fn=source.collate_fn)
    else:
        yield from source


def _with_batch_axis(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _with_batch_axis(part) for name, part in value.items()}
    return np.asarray(from_tensor(value))[None]


def _as_batch(item: Any) -> Any:
    if not isinstance(item, tuple | list):
        return item
    # A third value could be a mask, an index or a weight, so do not guess.
    if len(item) > 2:
        raise ValueError(
            f"an example has {len(item)} values, expected x or (x, y). Return a dictionary with the arguments of "
            "`forward`, `labels` and optionally `sample_weight`"
        )
    return tuple(item) if len(item) == 2 else item[0]
