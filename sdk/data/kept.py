"""Keep the examples that a simulation has loaded, so that its checks and rounds do not read them again."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Final
from weakref import WeakSet

from fleetfed.shared.data import dataset, sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard

MAX_KEPT_BYTES = 1 << 30
_lock: Final = threading.Lock()
_with_budget: Final[WeakSet[KeptExamples]] = WeakSet()


class KeptExamples:
    """The latest data set of each source, as long as their arrays fit into a budget. By default, it keeps nothing.

    Nothing is evicted, because every round reads the sources in the same order. Another process gets an empty copy.
    """

    def __init__(self) -> None:
        self._free_bytes = 0
        self._entries: dict[str, tuple[tuple[object, ...], Dataset]] = {}

    @classmethod
    def for_simulation(cls) -> KeptExamples:
        """Return one with the process's whole budget. Earlier runs that are still referenced give theirs up."""
        kept = cls()
        with _lock:
            while _with_budget:
                earlier = _with_budget.pop()
                earlier._free_bytes, earlier._entries = 0, {}
            kept._free_bytes = MAX_KEPT_BYTES
            _with_budget.add(kept)
        return kept

    def __reduce__(self) -> tuple[type[KeptExamples], tuple[()]]:
        """Leave the examples out of a pickle."""
        return KeptExamples, ()

    def load(self, config: DataConfig, card: ModelCard | None, arrays: object) -> Dataset:
        """Return and raise as `dataset.load`. Changed files are read again.

        Arrays and a function's result are never kept, because nothing shows whether they have changed.
        """
        if config.function or arrays is not None:
            return dataset.load(config, card, arrays=arrays)
        key = repr(replace(config, features=None))
        origin = sources.stamp(config), card
        with _lock:
            if key in self._entries:
                if self._entries[key][0] == origin:
                    return self._entries[key][1]
                self._free_bytes += _size_of(self._entries.pop(key)[1])
        examples = dataset.load(config, card)
        with _lock:
            if key not in self._entries and _size_of(examples) <= self._free_bytes:
                self._free_bytes -= _size_of(examples)
                self._entries[key] = origin, examples
        return examples


def _size_of(examples: Dataset) -> int:
    return sum(part.nbytes for part in (*examples.all_inputs.values(), examples.all_targets))
