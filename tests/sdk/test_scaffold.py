"""SCAFFOLD's control variates; `test_strategies.py` repeats the paper's experiment."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.models import zoo
from fleetfed.sdk.scaffold import ControlVariates, Floats, check_scaffold
from fleetfed.sdk.settings import rounds_table
from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError


def floats(*values: float) -> Floats:
    return np.array(values, dtype=np.float32)


def test_scaffold_correction_is_zero_in_the_first_round() -> None:
    assert ControlVariates().correction("a", 3).tolist() == [0, 0, 0]


def test_fleet_variate_is_the_mean_under_partial_participation() -> None:
    first = ControlVariates().updated({"a": floats(4, 0), "b": floats(0, 8)}, devices=4)
    second = first.updated({"a": floats(8, 4)}, devices=4)
    assert np.asarray(first.fleet).tolist() == [1, 2]
    assert np.asarray(second.fleet).tolist() == [2, 3]
    assert [second.correction(name, 2).tolist() for name in "abc"] == [[-6, -1], [2, -5], [2, 3]]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"momentum": 0.9}, "plain SGD"),
        ({"optimizer": "adam"}, "plain SGD"),
        ({"mode": "plain", "robust": "median"}, "full control variates"),
    ],
)
def test_settings_that_would_break_the_variates_are_rejected(settings: dict[str, Any], words: str) -> None:
    table = rounds_table(1, {"momentum": 0} | settings)
    with pytest.raises(ConfigError, match=words):
        check_scaffold(config.build(RoundConfig, table, where="test"), zoo.load_card("digits"))
