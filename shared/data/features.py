"""Run a model's frozen base once per example, and give its head the cached outputs.

::

    batches = FeatureCache().batches(training, card)
    x, y = batches(model, training, indices)  # in place of training.batch(indices)
    model.train_epoch(x, y, optimizer=optimizer, order=order)
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset, Indices
from fleetfed.shared.data.feature_store import FeatureStore
from fleetfed.shared.data.reading import READING
from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.card import FEATURES, ModelCard
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.system import progress

Batches = Callable[[Model, Dataset, Indices], tuple[Array, Array]]
"""Returns the chosen examples of a data set as a model takes them, and their targets."""

_MOST_IN_MEMORY: Final = 64 << 20
_MOST_READ: Final = 4 << 20
"""Bytes that stay in memory after they were read from the store, which takes as long as a small head's step."""
_ENTRY_BYTES: Final = 200
"""What an entry takes in addition to its value, about."""


def uncached(model: Model, data: Dataset, indices: Indices) -> tuple[Array, Array]:
    """The `Batches` without a cache."""
    return data.batch(indices)


class FeatureCache:
    """The features of one data set at a time. For one thread at a time.

    Args:
        store: keeps them on disk. Without one, or if it cannot be written, up to 64 MiB are kept in memory.
    """

    def __init__(self, store: FeatureStore | None = None) -> None:
        self._disk, self._memory = store, _MemoryStore()
        self._store: FeatureStore | _MemoryStore = self._memory
        self._keys: list[bytes] = []
        self._read: dict[bytes, bytes] = {}

    def reset(self) -> None:
        """Prepare for other examples or another model. The features that still apply are kept."""
        self._keys = []

    def batches(self, data: Dataset, card: ModelCard, *, stamp: object = None, evict: bool = True) -> Batches:
        """Return the source of batches for a model, and delete the features of other examples.

        Args:
            data: the data set, or any subset of it. Batches may come from all of its subsets.
            card: the model's card. A model without a frozen base gets the examples themselves.
            stamp: `sources.stamp` from before the examples were read.
            evict: whether to delete the features of another base. Otherwise this model runs without the cache.
        """
        disk, base = self._disk, card.features
        if base is None:
            if disk and evict:
                disk.delete()
            return uncached
        stored = disk.base() if disk else None
        if not evict and stored not in (None, base.sha256):
            return uncached
        if not self._keys or (disk and stored != base.sha256):
            with READING.timed():
                self._keys = self._keys or _keys_of(data, base.sha256)
                keys, self._read = set(self._keys), {}
                self._memory.keep(keys)
                usable = disk and disk.claim(base.sha256, keys, stamp if data.all_origins is None else None)
                self._store = disk if disk and usable else self._memory
        return self._batch

    def _batch(self, model: Model, data: Dataset, indices: Indices) -> tuple[Array, Array]:
        base, rows = model.card.features, data.rows(indices)
        assert base is not None
        keys = [self._keys[row] for row in rows]
        found = {key: self._read[key] for key in keys if key in self._read}
        entry = 4 * base.size + _ENTRY_BYTES
        if unread := [key for key in keys if key not in found]:
            found |= self._store.get(unread)
            if (len(self._read) + len(found)) * entry <= _MOST_READ:
                self._read |= found
        if missing := [at for at, key in enumerate(keys) if key not in found]:
            fitting = missing[: max(self._store.room(), 0) // entry]
            # Like decoding, this is done once. As training time, it would make a new device a straggler in many rounds.
            with READING.timed() if fitting and self._store is self._disk else nullcontext():
                computed = model.features(data.batch(indices[missing])[0])
            found |= {keys[at]: values.tobytes() for at, values in zip(missing, computed, strict=True)}
            origins = [None] * len(rows) if data.all_origins is None else data.all_origins[rows].tolist()
            self._store.put((keys[at], origins[at], found[keys[at]]) for at in fitting)
        parts = {FEATURES: np.stack([np.frombuffer(found[key], np.float32) for key in keys])}
        if base.inputs:
            x = data.batch(indices)[0]
            parts = {name: part_of(x, name) for name in base.inputs} | parts
        return join(parts), data.take(indices).y


def _keys_of(data: Dataset, base: bytes) -> list[bytes]:
    """Return a hash of the base and the input of each example of the whole data set. A CRC would confuse some."""
    form = [(name, part.dtype.str, part.shape[1:]) for name, part in data.all_inputs.items()]
    start, keys = hashlib.sha1(repr((base, form, data.scales)).encode(), usedforsecurity=False), []
    for parts in zip(*data.all_inputs.values(), strict=True):
        progress.advance()
        digest = start.copy()
        for part in parts:
            digest.update(np.ascontiguousarray(part).data)
        keys.append(digest.digest())
    return keys


class _MemoryStore:
    """The counterpart of `FeatureStore` in memory."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}

    def keep(self, keys: set[bytes]) -> None:
        self._values = self.get(keys)

    def get(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        return {key: self._values[key] for key in keys if key in self._values}

    def room(self) -> int:
        return _MOST_IN_MEMORY - len(self._values) * (len(next(iter(self._values.values()), b"")) + _ENTRY_BYTES)

    def put(self, entries: Iterable[tuple[bytes, int | None, bytes]]) -> None:
        self._values |= {key: value for key, _, value in entries}
