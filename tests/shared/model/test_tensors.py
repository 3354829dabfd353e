"""Weights by name, for custom trainers."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.model.tensors import flat_weights, iterate_weights, map_file, read_tensors

MODEL = zoo.load("digits", seed=1)
CARD = MODEL.card


def test_all_weight_readers_return_the_same_weights(tmp_path: Path) -> None:
    path, flat = tmp_path / "model.tflite", read_weights(MODEL.data, CARD.table)
    path.write_bytes(MODEL.data)
    tensors = read_tensors(path, CARD)
    assert {name: each.shape for name, each in tensors.items()} == {slot.name: slot.shape for slot in CARD.tensors}
    np.testing.assert_array_equal(flat_weights(dict(reversed(tensors.items())), CARD), flat)
    streamed = np.full_like(flat, np.nan)
    for part, values in iterate_weights(path, CARD):
        streamed[part] = values
    np.testing.assert_array_equal(streamed, flat)
    assert map_file(path) == MODEL.data


def test_renamed_or_reshaped_tensor_is_rejected_with_its_name() -> None:
    tensors, name = read_tensors(MODEL.data, CARD), CARD.tensors[0].name
    first = tensors.pop(name)
    with pytest.raises(ConfigError, match=f"{name} is missing; other is not in the model"):
        flat_weights(tensors | {"other": first}, CARD)
    with pytest.raises(ConfigError, match=f"{name} has shape"):
        flat_weights(tensors | {name: first[None]}, CARD)


def test_a_missing_or_empty_file_cannot_be_mapped(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    for name in ("missing", "empty"):
        with pytest.raises(ConfigError, match=f"{name} cannot be read"):
            map_file(tmp_path / name)
