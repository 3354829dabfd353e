"""Find every layer of a Keras model."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

import keras


def layers_of(model: object) -> list[keras.Layer]:
    """Return a model and the layers within it, at any depth, or nothing for a non-model.

    Keras lists a model's own layers only, and a layer may keep others in any attribute.
    """
    layers: list[keras.Layer] = []
    queue = deque([model])
    visited_ids = set()
    while queue:
        item = queue.popleft()
        if id(item) in visited_ids:
            continue
        visited_ids.add(id(item))
        if isinstance(item, keras.Layer):
            layers.append(item)
            queue.extend(vars(item).values())
        elif isinstance(item, Mapping):
            queue.extend(item.values())
        elif isinstance(item, (list, tuple, set)):
            queue.extend(item)
    return layers
