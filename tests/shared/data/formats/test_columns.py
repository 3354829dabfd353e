"""A table's columns are matched by name to those of the model card."""

from __future__ import annotations

import csv
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.models.assembly.built import describe_model
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats.columns import note_unnamed, parse_columns
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import ModelCard
from tests.shared.data.examples import card


class Frame:
    """As much of a data frame as is used."""

    def __init__(self, **columns: list[int]) -> None:
        self.columns = columns

    def __getitem__(self, names: list[str]) -> Any:
        return np.array([self.columns[name] for name in names]).T


def test_columns_are_matched_by_name_and_missing_ones_are_rejected(tmp_path: Path) -> None:
    first, other = DataConfig(path=tmp_path / "first.csv"), DataConfig(path=tmp_path / "other.csv")
    (tmp_path / "first.csv").write_text("warmth,label,light\n1,0,2\n")
    (tmp_path / "other.csv").write_text("time,Light,warmth,label\n10:00,2,1,0\n")
    model = dataset.complete_inputs(card(shape=(2,)), first)
    assert ModelCard.decode(model.encode()).inputs[0].columns == ("warmth", "light")
    assert dataset.complete_inputs(model, other) == model
    assert load(other, model).x.tolist() == load(first, model).x.tolist() == [[1, 2]]
    assert load(DataConfig(), model, arrays=(Frame(light=[2], warmth=[1]), [0])).x.tolist() == [[1, 2]]
    (tmp_path / "other.csv").write_text("noise,warmth,label\n2,1,0\n")
    with pytest.raises(DataError, match="missing or duplicated: 'light'") as caught:
        load(other, model)
    assert caught.value.problem is DataProblem.UNFIT


def trained(width: int) -> ModelCard:
    return replace(card(shape=(width,)), has_strict_inputs=True, has_fixed_inputs=True)


def table(directory: Path, *names: str) -> DataConfig:
    with (directory / "d.csv").open("w", newline="") as file:
        csv.writer(file).writerows([(*names, "label"), (*range(len(names)), 0)])
    return DataConfig(path=directory / "d.csv")


@pytest.mark.parametrize(
    "names",
    [("light", "warmth"), ("co2", "no2"), ("p2", "p1"), ("x0", "x1", "y0", "y1"), ("flow, in", "it's $5", "a b")],
)
def test_trained_model_without_names_stops_at_named_columns_and_prints_the_option(tmp_path: Path, names: Any) -> None:
    config, model = table(tmp_path, *names), trained(len(names))
    with pytest.raises(DataError, match="does not name its columns"):
        dataset.complete_inputs(model, config)
    with pytest.raises(DataError, match="does not name its columns") as caught:
        load(config, model)
    assert caught.value.problem is DataProblem.UNFIT
    (pasted,) = shlex.split(str(caught.value).partition("--columns")[2].rpartition("(")[0])
    named = describe_model(model, None, (), parse_columns(pasted))
    assert named.inputs[0].columns == names
    assert load(table(tmp_path, *reversed(names)), named).x.tolist() == [list(reversed(range(len(names))))]


def test_trained_model_without_names_stops_at_a_data_frame() -> None:
    with pytest.raises(DataError, match="--columns light,warmth"):
        load(DataConfig(), trained(2), arrays=(Frame(light=[2], warmth=[1]), [0]))


@pytest.mark.parametrize(
    "names",
    [("p1", "p2", "p10"), ("x0", "y0", "x1", "y1"), ("1x1", "1x2", "2x1"), ("ch1 (V)", "ch2 (V)"), ("warmth",)],
)
def test_numbered_columns_in_order_need_no_names(tmp_path: Path, names: Any) -> None:
    assert load(table(tmp_path, *names), trained(len(names))).x.tolist() == [list(range(len(names)))]
    assert note_unnamed(names, card(shape=(len(names),))) == ()


def test_untrained_model_needs_names_on_a_device_and_takes_them_from_its_data(tmp_path: Path) -> None:
    config, model = table(tmp_path, "light", "warmth"), replace(trained(2), has_fixed_inputs=False)
    with pytest.raises(DataError, match="--columns light,warmth"):
        load(config, model)
    assert load(config, dataset.complete_inputs(model, config)).columns == ("light", "warmth")
    assert load(DataConfig(), model, arrays=(Frame(light=[2], warmth=[1]), [0])).x.tolist() == [[2, 1]]


def test_earlier_card_of_a_trained_model_takes_named_columns_in_their_order(tmp_path: Path) -> None:
    earlier = replace(card(shape=(2,)), arrived_trained=True)
    assert load(table(tmp_path, "light", "warmth"), earlier).x.tolist() == [[0, 1]]
