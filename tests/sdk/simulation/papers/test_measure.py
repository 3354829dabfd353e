"""Measuring a table: equal work for the baselines, and rows that are kept."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.simulated_digits import X, Y

from fleetfed import partition
from fleetfed.sdk.comparison.baselines import ALONE_LABEL, CENTRAL_LABEL
from fleetfed.sdk.simulation.papers.datasets import FleetExamples
from fleetfed.sdk.simulation.papers.measure import Bench, RowResult
from fleetfed.sdk.simulation.papers.tables import Table
from fleetfed.shared.errors import ConfigError

DATA = FleetExamples(devices={"a": (X[:32], Y[:32]), "b": (X[32:48], Y[32:48])}, test=(X[48:80], Y[48:80]))
TABLE = Table(title="Two devices", model="digits", settings={"rounds": 2, "workers": 1})


def measure(
    directory: Path, table: Table = TABLE, *, data: FleetExamples = DATA, seed: int = 1, **changes: Any
) -> tuple[dict[str, RowResult], list[str]]:
    """Return the rows and the lines of progress."""
    shown: list[str] = []
    return Bench(data, directory, seed=seed, show=shown.append).measure(table, changes), shown


def test_the_baselines_train_on_as_many_examples_as_the_fleet(tmp_path: Path) -> None:
    rows, _ = measure(tmp_path, replace(TABLE, baselines=True), epochs=2)
    assert {name: row.examples for name, row in rows.items()} == {
        "FleetFed": [96, 96],
        CENTRAL_LABEL: [96, 96],
        ALONE_LABEL: [192],
    }
    assert [len(row.accuracy) for row in rows.values()] == [2, 2, 1]
    assert rows["FleetFed"].rounds_of == {"a": 2, "b": 2}


@pytest.mark.long
def test_a_row_without_a_mode_uses_secure_aggregation(tmp_path: Path) -> None:
    def sent(**changes: Any) -> list[int]:
        return measure(tmp_path, rounds=1, **changes)[0]["FleetFed"].bytes_up

    assert sent() == sent(mode="secure") != sent(mode="plain")


@pytest.mark.long
def test_central_training_beats_the_fleet_which_beats_each_device_alone(tmp_path: Path) -> None:
    data = FleetExamples(partition(X[:200], Y[:200], devices=5, by="shards"), (X[200:], Y[200:]))
    table = replace(TABLE, baselines=True)
    rows, _ = measure(tmp_path, table, data=data, rounds=15, epochs=3, optimizer="adam", learning_rate=0.001)
    federated, central, alone = (row.accuracy[-1] for row in rows.values())
    assert alone < federated < central


def test_a_nested_change_overrides_the_tables_setting(tmp_path: Path) -> None:
    table = replace(TABLE, settings={"rounds": 1, "epochs": 5, "samples": 8})
    assert measure(tmp_path, table, training={"epochs": 2})[0]["FleetFed"].examples == [2 * 2 * 8]


@pytest.mark.long
def test_a_row_is_reused_only_for_the_same_data_seed_and_settings(tmp_path: Path) -> None:
    first, _ = measure(tmp_path, rounds=1)
    assert measure(tmp_path, rounds=1) == (first, ["FleetFed: already measured"])
    changes: list[dict[str, Any]] = [{"epochs": 2}, {"seed": 2}, {"data": replace(DATA, test=(X[:8], Y[:8]))}]
    for change in changes:
        assert measure(tmp_path, rounds=1, **change)[1][0] == "FleetFed:"
    for path in tmp_path.glob("*.json"):
        path.write_text("{")
    assert measure(tmp_path, rounds=1)[0] == first


@pytest.mark.long
def test_later_rounds_follow_with_their_own_settings_and_leave_no_checkpoint(tmp_path: Path) -> None:
    table = replace(TABLE, later_settings={"rounds": 1, "epochs": 3})
    (row,) = measure(tmp_path, table, time_budget_factor=0)[0].values()
    assert row.examples == [48, 48, 144]
    assert [path.suffix for path in tmp_path.iterdir()] == [".json"]


def test_row_with_only_aborted_rounds_fails_and_is_not_cached(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="aborted rounds"), pytest.raises(ConfigError, match="every round was aborted"):
        measure(tmp_path, labels={"ward": "3"})
    assert not list(tmp_path.glob("*.json"))
