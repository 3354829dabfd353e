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
from fleetfed.shared.data.load_stats import LOAD_STATS
from fleetfed.shared.model.arrays import Array, join, part_of
from fleetfed.shared.model.card import FEATURES_NAME, ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.system import progress
from fleetfed.shared.training.feature_store import FeatureStore, Value

Batches = Callable[[Model, Dataset, Indices], tuple[Array, Array]]
"""Returns the chosen examples of a data set as a model takes them, and their targets."""

_MAX_MEMORY_STORE_BYTES: Final = 64 << 20
_MAX_READ_CACHE_BYTES: Final = 4 << 20
"""Entries stay in memory after a read from the store, because a read takes as long as training a small head on them."""
_ENTRY_OVERHEAD_BYTES: Final = 200
"""An estimate of the space that an entry takes in addition to its value."""


def uncached(model: Model, data: Dataset, indices: Indices) -> tuple[Array, Array]:
    """The `Batches` without a cache."""
    return data.batch(indices)


class FeatureCache:
    """Caches the features of one data set at a time. Not thread-safe.

    Args:
        store: keeps the features on disk. Without one, or if it cannot be written, up to 64 MiB are kept in memory.
    """

    def __init__(self, store: FeatureStore | None = None) -> None:
        self._disk = store
        self._memory = _MemoryStore()
        self._store: FeatureStore | _MemoryStore = self._memory
        self._keys: list[bytes] = []
        self._read_cache: dict[bytes, Value] = {}

    def reset(self) -> None:
        """Prepare for other examples or another model. The features that still apply are kept."""
        self._keys = []

    def batches(self, data: Dataset, card: ModelCard, *, stamp: object = None, evict: bool = True) -> Batches:
        """Return the source of batches for a model, and delete the features of other examples.

        Args:
            data: the data set, or any subset of it. Batches may come from all of its subsets.
            card: the model's card. A model without a frozen base gets the examples themselves.
            stamp: `sources.stamp` from before the examples were read.
            evict: whether to delete the stored features of another base. If False, such features stay, and this model
                runs without the cache.
        """
        disk = self._disk
        base = card.features
        if base is None:
            if disk and evict:
                disk.delete()
            return uncached
        stored = disk.base() if disk else None
        if not evict and stored not in (None, base.sha256):
            return uncached
        if not self._keys or (disk and stored != base.sha256):
            with LOAD_STATS.timed():
                self._choose_store(data, base.sha256, stamp)
        return self._batch

    def _choose_store(self, data: Dataset, base: bytes, stamp: object) -> None:
        """Delete the features of other examples, and use the disk if it can be written."""
        if not self._keys:
            self._keys = _keys_of(data, base)
        keys = set(self._keys)
        self._read_cache = {}
        self._memory.keep(keys)
        if data.all_origins is not None:
            stamp = None
        if self._disk and self._disk.claim(base, keys, stamp):
            self._store = self._disk
        else:
            self._store = self._memory

    def _batch(self, model: Model, data: Dataset, indices: Indices) -> tuple[Array, Array]:
        base = model.card.features
        rows = data.rows(indices)
        assert base is not None
        keys = [self._keys[row] for row in rows]
        entry_bytes = 4 * base.size + _ENTRY_OVERHEAD_BYTES
        values = self._look_up(keys, entry_bytes)
        missing = [index for index, key in enumerate(keys) if key not in values]
        if missing:
            values |= self._compute(model, data, indices[missing], entry_bytes)
        x = np.frombuffer(bytearray().join(values[key] for key in keys), [(FEATURES_NAME, np.float32, (base.size,))])
        if base.inputs:
            inputs = data.batch(indices)[0]
            x = join({name: part_of(inputs, name) for name in base.inputs} | {FEATURES_NAME: x[FEATURES_NAME]})
        return x, data.take(indices).y

    def _look_up(self, keys: list[bytes], entry_bytes: int) -> dict[bytes, Value]:
        values = {key: self._read_cache[key] for key in keys if key in self._read_cache}
        unread = [key for key in keys if key not in values]
        if unread:
            values |= self._store.get(unread)
            if (len(self._read_cache) + len(values)) * entry_bytes <= _MAX_READ_CACHE_BYTES:
                self._read_cache |= values
        return values

    def _compute(self, model: Model, data: Dataset, indices: Indices, entry_bytes: int) -> dict[bytes, Value]:
        """Run the base on the chosen examples, and store as many of their features as fit."""
        free_entries = max(self._store.free_bytes(), 0) // entry_bytes
        # Features are computed only once, so count this as loading time. If it counted as training time, a new device
        # would be a straggler in many rounds.
        counts_as_loading = free_entries > 0 and self._store is self._disk
        with LOAD_STATS.timed() if counts_as_loading else nullcontext():
            computed = model.features(data.batch(indices)[0])
        rows = data.rows(indices)
        values_by_key: dict[bytes, Value] = {}
        for row, values in zip(rows, computed, strict=True):
            values_by_key[self._keys[row]] = values.tobytes()
        entries = []
        for row in rows[:free_entries]:
            key = self._keys[row]
            origin = None if data.all_origins is None else int(data.all_origins[row])
            entries.append((key, origin, values_by_key[key]))
        self._store.put(entries)
        return values_by_key


def _keys_of(data: Dataset, base: bytes) -> list[bytes]:
    """Hash the base with each example's input, for the whole data set. A CRC would have collisions."""
    form = [(name, part.dtype.str, part.shape[1:]) for name, part in data.all_inputs.items()]
    prefix_hash = hashlib.sha1(repr((base, form, data.scales, data.pixels)).encode(), usedforsecurity=False)
    keys = []
    for parts in zip(*data.all_inputs.values(), strict=True):
        progress.advance()
        digest = prefix_hash.copy()
        for part in parts:
            digest.update(np.ascontiguousarray(part).data)
        keys.append(digest.digest())
    return keys


class _MemoryStore:
    """The counterpart of `FeatureStore` in memory."""

    def __init__(self) -> None:
        self._values: dict[bytes, Value] = {}

    def keep(self, keys: set[bytes]) -> None:
        self._values = self.get(keys)

    def get(self, keys: Iterable[bytes]) -> dict[bytes, Value]:
        return {key: self._values[key] for key in keys if key in self._values}

    def free_bytes(self) -> int:
        # All values have the same size.
        value = next(iter(self._values.values()), b"")
        return _MAX_MEMORY_STORE_BYTES - len(self._values) * (len(value) + _ENTRY_OVERHEAD_BYTES)

    def put(self, entries: Iterable[tuple[bytes, int | None, Value]]) -> None:
        self._values |= {key: value for key, _, value in entries}
