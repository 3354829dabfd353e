"""Keyword arguments as the ``[rounds]`` table."""

from __future__ import annotations

import json

import numpy as np
import pytest

from fleetfed.sdk.settings import as_toml, rounds_table
from fleetfed.shared.errors import ConfigError


def test_training_settings_move_to_their_table_and_win_there() -> None:
    table = rounds_table(3, {"fraction": 0.5, "epochs": 2, "training": {"epochs": 9, "epsilon": 1e-7}})
    assert table == {"rounds": 3, "fraction": 0.5, "training": {"epochs": 2, "epsilon": 1e-7}}


def test_values_get_the_types_of_a_toml_file() -> None:
    found = as_toml({"a": (np.int64(1), {"b": np.float32(0.5), "c": None}), "d": None, "e": 0})
    assert json.dumps(found) == '{"a": [1, {"b": 0.5}], "e": 0}'


@pytest.mark.parametrize(
    ("rounds", "name", "words"),
    [
        (0, "epochs", "at least 1, got 0"),
        (1, "learningrate", "Did you mean learning_rate"),
        (1, "xyz", "Valid settings: .*fraction"),
        (1, "batch_size", "part of the model"),
        (1, "combine", "only in a simulation"),
        (1, "server", r"coordinator\.toml"),
    ],
)
def test_a_setting_that_does_not_belong_here_says_where_to_look(rounds: int, name: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        rounds_table(rounds, {name: 1})
