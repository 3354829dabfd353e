"""A table's columns are matched by name to those of the model card."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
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
    model = dataset.name_columns(card(shape=(2,)), first)
    assert ModelCard.decode(model.encode()).inputs[0].columns == ("warmth", "light")
    assert dataset.name_columns(model, other) == model
    assert load(other, model).x.tolist() == load(first, model).x.tolist() == [[1, 2]]
    assert load(DataConfig(), model, arrays=(Frame(light=[2], warmth=[1]), [0])).x.tolist() == [[1, 2]]
    (tmp_path / "other.csv").write_text("noise,warmth,label\n2,1,0\n")
    with pytest.raises(DataError, match="missing or duplicated: 'light'") as caught:
        load(other, model)
    assert caught.value.problem is DataProblem.UNFIT
