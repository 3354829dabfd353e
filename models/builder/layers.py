"""Find every layer of a Keras model."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

import keras


def layers_of(model: object) -> list[keras.Layer]:
    """Return a model and the layers within it, at any depth, or nothing for a non-model.

    Keras lists a model's own layers only, and a layer may keep others in any attribute.
    """
    found: list[keras.Layer] = []
    waiting = deque([model])
    seen = set()
    while waiting:
        each = waiting.popleft()
        if id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, keras.Layer):
            found.append(each)
            waiting.extend(vars(each).values())
        elif isinstance(each, Mapping):
            waiting.extend(each.values())
        elif isinstance(each, (list, tuple, set)):
            waiting.extend(each)
    return found
