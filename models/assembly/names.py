"""Name a model and its inputs as cards and signatures allow, and find an output's targets by its name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fleetfed.shared.model.arrays import identifier, output_named
from fleetfed.shared.model.card import FEATURES_NAME
from fleetfed.shared.model.optimizers import ADAM_CONSTANT_NAMES, COMMON_CONSTANT_NAMES
from fleetfed.shared.wire import limits

RESERVED_INPUT_NAMES = frozenset(
    {"y", "w", "live", "clip", FEATURES_NAME, *COMMON_CONSTANT_NAMES, *ADAM_CONSTANT_NAMES}
)
"""A model's input cannot have one of these names, because the file's signatures already use them."""


def valid_name(name: str) -> str:
    """Return a name in the form that cards and topics allow: ``MobileNet_0.25`` becomes ``mobilenet_0_25``."""
    return re.sub(r"[^a-z0-9_-]+", "_", name.lower())[: limits.MAX_ID_CHARACTERS]


def feed_names(originals: Iterable[str]) -> list[str]:
    """Return distinct names for several inputs. The model's own names are kept where a signature allows them."""
    names: list[str] = []
    for original in originals:
        name = identifier(original)
        if not name[:1].isalpha() or name in RESERVED_INPUT_NAMES or name.startswith(("y_", "w_")) or name in names:
            name = f"input_{name}_{len(names)}"
        names.append(name)
    return names


def targets_of(y: Any, names: Sequence[str], name: str) -> Any:
    """Return the example targets of one output: None if unknown, and an empty array if the data has none for it."""
    if isinstance(y, list | tuple) and len(y) == len(names) > 1:
        y = dict(zip(names, y, strict=True))
    if fields := list(y) if isinstance(y, Mapping) else getattr(getattr(y, "dtype", None), "names", None):
        keys = [key for key in fields if len(names) == 1 == len(fields) or output_named(str(key), names) == name]
        return np.asarray(y[keys[0]] if keys else [])
    return None if y is None else np.asarray(y)
