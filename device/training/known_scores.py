"""Remember the scores of ordinary files, as long as the training process keeps the examples.

The original never changes, a release was a candidate before, and the release check follows the comparison.
"""

from __future__ import annotations

import hashlib
from typing import Final
from weakref import WeakKeyDictionary

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.scores import OrdinaryScores

_MAX_FILES: Final = 4
"""The original, the release, the candidate, and the candidate before it."""
_known: Final[WeakKeyDictionary[Dataset, dict[tuple[bytes, ModelCard], OrdinaryScores]]] = WeakKeyDictionary()


def recall(file: bytes, card: ModelCard, examples: Dataset) -> OrdinaryScores | None:
    """Return what `remember` got for this file and this very data set, or None."""
    known = _known.get(examples, {})
    key = hashlib.sha256(file).digest(), card
    if key in known:
        known[key] = known.pop(key)
    return known.get(key)


def remember(file: bytes, card: ModelCard, examples: Dataset, scores: OrdinaryScores) -> None:
    """Keep a file's scores, in place of those that were not used for the longest time."""
    known = _known.setdefault(examples, {})
    known[hashlib.sha256(file).digest(), card] = scores
    if len(known) > _MAX_FILES:
        del known[next(iter(known))]
