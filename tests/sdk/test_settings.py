"""Keyword arguments as the ``[rounds]`` table."""

from __future__ import annotations

import json

import numpy as np
import pytest

from fleetfed.sdk.settings import as_toml, rounds_table
from fleetfed.shared.errors import ConfigError


def test_training_keywords_override_the_training_table() -> None:
    table = rounds_table(3, {"fraction": 0.5, "epochs": 2, "training": {"epochs": 9, "epsilon": 1e-7}})
    assert table == {"rounds": 3, "selection": {"fraction": 0.5}, "training": {"epochs": 2, "epsilon": 1e-7}}


def test_as_toml_converts_numpy_values_and_drops_none() -> None:
    found = as_toml({"a": (np.int64(1), {"b": np.float32(0.5), "c": None}), "d": None, "e": 0})
    assert json.dumps(found) == '{"a": [1, {"b": 0.5}], "e": 0}'


@pytest.mark.parametrize(
    ("rounds", "name", "words"),
    [
        (0, "epochs", "at least 1, got 0"),
        (1, "learningrate", "Did you mean learning_rate"),
        (1, "xyz", "Valid settings: .*fraction"),
        (1, "batch_size", "part of the model"),
        (1, "batch", "is called `batch_size`"),
        (1, "combine", "only in a simulation"),
        (1, "server", r"coordinator\.toml"),
    ],
)
def test_misplaced_setting_is_rejected_with_a_hint(rounds: int, name: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        rounds_table(rounds, {name: 1})
