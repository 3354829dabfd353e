"""Choose the examples that stay if a source exceeds its size limit: the newest of each class.

Each class keeps its share of the source, and at least one example. So the result does not depend on whether the source
is sorted by class.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.splitting import fingerprints
from fleetfed.shared.model.arrays import Array, blocks, output_named
from fleetfed.shared.model.card import Task

_MAX_CLASSES: Final = 65_536
"""Labels with more distinct values are measurements."""


def has_classes(targets: Targets) -> bool:
    """Return whether old examples may have to stay, so that a reader must see the labels of all examples."""
    return targets.card is None or bool(
        targets.objects or (targets.card.classes and len(targets.card.output.shape) < 2)
    )


def classes_of(y: Array | None, targets: Targets) -> Array | None:
    """Return a value of shape (n,) that is equal for the examples of a class; None if the labels are not classes.

    Each combination of several labels counts as a class. A picture with boxes belongs to its most frequent class.
    """
    if y is None or not y.size or not has_classes(targets):
        return None
    card = targets.card
    if y.dtype.names:
        outputs = [output.name for output in targets.outputs]
        fields = [name for name in y.dtype.names if card and output_named(name, outputs) == card.output.name]
        return classes_of(y[fields[0]], targets) if fields else None
    if y.dtype.kind not in "biufUS":
        return None
    if y.size == len(y):
        classes = y.reshape(-1)
        return np.nan_to_num(classes, nan=-1) if y.dtype.kind == "f" else classes
    if targets.objects or card is None:
        return box_rows.main_classes(y) if box_rows.are_boxes(y) else None
    if y.ndim > 2 or y.dtype.kind in "US":
        return None
    if card.task is Task.MULTI_LABEL:
        return fingerprints.of_rows(block != 0 for block in blocks(y))
    return np.concatenate([block.argmax(axis=1).astype(np.int32) for block in blocks(y)])


def quotas(available: Mapping[Hashable, int], limit: int, dropped: Mapping[Hashable, int]) -> dict[Hashable, int]:
    """Divide ``limit`` examples among classes.

    Args:
        available: the number of examples of each class. The class of the newest example comes first.
        limit: the number of examples that may stay.
        dropped: the examples that are gone already. They count for a class's share.
    """
    totals = {key: count + dropped.get(key, 0) for key, count in available.items()}
    total = sum(totals.values())
    if limit < len(totals):
        return {key: int(position < limit) for position, key in enumerate(totals)}
    result = {key: min(available[key], 1 + (limit - len(totals)) * count // total) for key, count in totals.items()}
    rest = min(limit, sum(available.values())) - sum(result.values())
    while rest:
        unfilled = [key for key, count in available.items() if result[key] < count][:rest]
        step = rest // len(unfilled)
        for key in unfilled:
            added = min(step, available[key] - result[key])
            result[key] += added
            rest -= added
    return result


class Shares:
    """Chooses among the examples of one source, which may arrive in parts."""

    def __init__(self) -> None:
        self._dropped: dict[Hashable, int] = {}

    def choose(self, classes: Array | None, examples: int, limit: int) -> NDArray[np.intp]:
        """Return the rising positions of the examples that stay. ``classes`` is the result of `classes_of`."""
        available = _count_newest_first(classes) if classes is not None and examples > limit else None
        if classes is None or available is None:
            return np.arange(max(examples - limit, 0), examples)
        surplus = {key: available[key] - quota for key, quota in quotas(available, limit, self._dropped).items()}
        self._dropped = {key: self._dropped.get(key, 0) + count for key, count in surplus.items()}
        masks = []
        for block in blocks(classes):
            stays = np.ones(len(block), np.bool_)
            order = np.argsort(block, kind="stable")
            distinct, starts = np.unique(block[order], return_index=True)
            for key, rows in zip(distinct.tolist(), np.split(order, starts[1:]), strict=True):
                oldest = rows[: surplus[key]]
                stays[oldest] = False
                surplus[key] -= len(oldest)
            masks.append(stays)
        return np.flatnonzero(np.concatenate(masks))


def _count_newest_first(classes: Array) -> Counter[Hashable] | None:
    counts = Counter[Hashable]()
    for block in blocks(classes[::-1]):
        distinct, firsts, sizes = np.unique(block, return_index=True, return_counts=True)
        order = np.argsort(firsts)
        counts.update(dict(zip(distinct[order].tolist(), sizes[order].tolist(), strict=True)))
        if len(counts) > _MAX_CLASSES:
            return None
    return counts
