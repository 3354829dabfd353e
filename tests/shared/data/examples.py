"""Small examples, and model cards that fit them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from fleetfed_testing.small_models import with_output
from PIL import Image

from fleetfed.models import zoo
from fleetfed.shared.model.card import Input, ModelCard, Output, Task


def write_npz(path: Path, **arrays: Any) -> Path:
    np.savez(path, **arrays)
    return path


X = np.arange(24, dtype=np.uint8).reshape(6, 2, 2)
Y = np.array([0, 1, 2, 0, 1, 2])


def card(*, classes: int = 3, class_names: tuple[str, ...] = (), **changes: Any) -> ModelCard:
    """Of a model for examples of two by two values; nothing else in it matters here."""
    taken = Input(**changes) if "shape" in changes else Input(shape=(2, 2, 1), **changes)
    return with_output(
        replace(zoo.load_card("digits"), inputs=(taken,)), shape=(classes,), classes=classes, class_names=class_names
    )


TWO = (Input(name="image", shape=(2, 2), range=(0, 1)), Input(name="word", shape=(1,), dtype="int32", range=(0, 9)))


def write_image(path: Path, pixels: Any, **options: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.ascontiguousarray(pixels)).save(path, **options)


def detector(shape: tuple[int, ...]) -> ModelCard:
    """Of a model with the outputs ``label`` and ``box``."""
    label = Output(name="label", shape=(2,), classes=2, class_names=("pallet", "cone"))
    return replace(card(shape=shape), outputs=(label, Output(name="box", shape=(2,), task=Task.REGRESSION)))
