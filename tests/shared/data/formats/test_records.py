"""Parquet and JSON Lines files are read like each other, and like CSV files."""

from __future__ import annotations

import gzip
import json
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pyarrow
import pytest
from pyarrow import parquet

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import complete_inputs, load
from fleetfed.shared.errors import DataError
from tests.shared.data.examples import TWO, X, Y, card, detector

Write = Callable[..., DataConfig]


@pytest.fixture(params=["parquet", "jsonl"])
def write(request: pytest.FixtureRequest, tmp_path: Path) -> Write:
    def write(columns: dict[str, Any], **settings: Any) -> DataConfig:
        frame, path = pandas.DataFrame(columns), tmp_path / "table"
        if request.param == "parquet":
            frame.to_parquet(path, index=True)
        else:
            frame.to_json(path, orient="records", lines=True, date_format="iso")
        return DataConfig(path=path, **settings)

    return write


@pytest.mark.long_cases
def test_columns_are_matched_by_name(write: Write) -> None:
    rows = np.arange(9000)
    weather = pandas.Categorical(np.where(rows < 8000, "sun", "thunder"))
    columns = {"time": pandas.to_datetime(rows), "y": rows / 4, "x": rows, "Weather": weather}
    config = write(columns, label="weather", ignore=("time",))
    model = card(shape=(2,), class_names=("rain", "thunder", "sun"))
    assert complete_inputs(model, config).inputs[0].columns == ("y", "x")
    data = load(config, card(shape=(2,), columns=("x", "y"), class_names=model.class_names))
    np.testing.assert_array_equal(data.x, np.c_[rows, rows / 4])
    np.testing.assert_array_equal(data.y, np.where(rows < 8000, 2, 1))


def test_list_column_is_loaded_as_a_complete_input_tensor(write: Write) -> None:
    data = load(write({"pixels": X.tolist(), "y": Y}), card())
    assert (data.x[..., 0].tolist(), data.y.tolist()) == (X.tolist(), Y.tolist())
    assert len(load(write({"id": list("abcdef"), "pixels": X.tolist(), "label": Y}, x="pixels"), card())) == 6
    data = load(write({"word": Y, "image": (X / 24).tolist(), "label": Y}), replace(card(), inputs=TWO))
    assert data.x["word"].ravel().tolist() == Y.tolist()


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"a": [1, None], "b": [1, 2], "label": [0, 1]}, "example 2 of 2 contains NaN"),
        ({"a": [1, 2], "b": [1, 2], "label": ["0", None]}, "example 2: the label is missing"),
        ({"a": [1, 2], "b": ["x", "y"], "label": [0, 1]}, r"'b' is not numeric.*ignore = \['b'\]"),
        ({"a": [1, 2], "b": [1, 2], "kind": [0, 1]}, "there is no column 'label'"),
        ({"x": [[1, 2], [3]], "label": [0, 1]}, "lists in column 'x' .* differ in length"),
        ({"a": [[1, 2]], "b": [[1, 2]], "label": [0]}, "Set `x` to the column"),
    ],
)
def test_invalid_record_table_is_rejected_with_the_reason(write: Write, columns: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        load(write(columns), card(shape=(2,)))


def test_parquet_preserves_uint8_and_reports_a_truncated_file(tmp_path: Path) -> None:
    path, pixels = tmp_path / "table", pyarrow.array(X.reshape(6, 4).tolist(), pyarrow.list_(pyarrow.uint8(), 4))
    parquet.write_table(pyarrow.table({"x": pixels, "label": Y}), path)
    assert load(DataConfig(path=path), card()).scales == (1 / 255,)
    path.write_bytes(path.read_bytes()[:-10])
    with pytest.raises(DataError, match="corrupt or still being written"):
        load(DataConfig(path=path), card())


def test_incomplete_last_line_of_json_does_not_count_as_unusable(tmp_path: Path) -> None:
    path, text = tmp_path / "log.jsonl.gz", b'{"a": 1, "label": 0}\n\n{"label": 1, "a": 2.5}\n{"a": 3, "lab'
    path.write_bytes(gzip.compress(text))
    data = load(DataConfig(path=path))
    assert (data.x.tolist(), data.notes) == ([[1], [2.5]], ("line 4 is incomplete and was skipped",))
    path.write_bytes(text + b"\n")
    with pytest.raises(DataError, match="line 4 is not a JSON object"):
        load(DataConfig(path=path))


def test_multi_output_target_and_weight_columns_follow_npz_naming(write: Write) -> None:
    columns = {"a": [1, 2], "b": [3, 4], "y_label": ["cone", "pallet"], "y_box": [[0, 1], [2, 3]], "trust": [1, 0.5]}
    data = load(write(columns, sample_weight="trust"), detector((2,)))
    assert (data.x.tolist(), data.y["label"].tolist(), data.y["box"].tolist()) == (
        [[1, 3], [2, 4]],
        [1, 0],
        [[0, 1], [2, 3]],
    )
    np.testing.assert_array_equal(data.weights(np.arange(2)), [1, 0.5])


def test_numbered_columns_with_sorted_names_are_rejected(write: Write) -> None:
    columns = {name: [1] for name in sorted(f"p{number}" for number in range(12))}
    with pytest.raises(DataError, match="'p11' comes before 'p2'"):
        load(write(columns | {"label": [0]}), card(shape=(12,)))


def test_numbers_in_quotes_are_numbers_and_another_text_costs_its_row(write: Write) -> None:
    data = load(write({"a": ["1.5", "2,5", "x", "4", "5"], "b": [1, 2, 3, 4, 5], "label": [0] * 5}), card(shape=(2,)))
    assert (data.x[:, 0].tolist(), data.notes[0][:23]) == ([1.5, 2.5, 4, 5], "skipped 1 unusable of 5")
    with pytest.raises(DataError, match=r"'1,019'.*`decimal`"):
        load(write({"a": ["1,019"], "b": [1], "label": [0]}), card(shape=(2,)))


def test_nested_column_is_named_without_a_model(write: Write) -> None:
    with pytest.raises(DataError, match="'meta' is not numeric"):
        load(write({"window": [[1, 2]], "meta": [{"sensor": "a"}], "label": [0]}))


@pytest.mark.long
def test_long_text_and_stray_keys_cost_no_memory(write: Write, tmp_path: Path) -> None:
    config = write({"a": [1] * 200, "b": [2] * 200, "label": ["0"] * 199 + ["x" * 1_000_000]})
    stray = tmp_path / "stray.jsonl"
    row = {"a": 1, "b": 2, "label": 0}
    stray.write_text(f"{json.dumps(row)}\n" * 500 + json.dumps(row | dict.fromkeys(map(str, range(20_000)), 1)) + "\n")
    load(config, card(shape=(2,)))
    tracemalloc.start()
    try:
        counts = [len(load(each, card(shape=(2,)))) for each in (config, DataConfig(path=stray))]
        assert (counts, tracemalloc.get_traced_memory()[1] < 20 << 20) == ([199, 501], True)
    finally:
        tracemalloc.stop()


def test_deep_nesting_is_refused_with_the_limit(write: Write) -> None:
    deep = json.loads("[" * 33 + "1" + "]" * 33)
    with pytest.raises(DataError, match="nested more than 32 levels"):
        load(write({"x": [deep], "label": [0]}))


def test_later_rows_cannot_change_the_decimal_mark_silently(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fleetfed.shared.data.formats.json_lines.BLOCK_VALUES", 1000)
    config = write({"a": ["1.019"] * 300 + ["987,5"] * 300 + ["1.020,5"], "label": 0})
    with pytest.raises(DataError, match=r"column 'a': '1\.019' .* `decimal`"):
        load(config, card(shape=(1,)))
    assert load(replace(config, decimal=","), card(shape=(1,))).x[[0, -1], 0].tolist() == [1019, 1020.5]
