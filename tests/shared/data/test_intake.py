"""Every reader skips a few unusable examples, rejects many, and keeps the newest of too many."""

from __future__ import annotations

import gzip
import json
import os
import sqlite3
import tracemalloc
import zlib
from contextlib import closing
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
import soundfile
from pyarrow import parquet

from fleetfed.device import Examples
from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.errors import DataError, DataProblem
from tests.shared.data.examples import card, write_image

CARD = card(shape=(2,))
KINDS = ["csv", "jsonl", "parquet", "npz", "fortran", "store", "tiff", "wav", "pair", "batches"]
SENSOR: list[Any] = []


def pair() -> Any:
    return tuple(SENSOR)


def batches() -> Any:
    return (([x], [y]) for x, y in zip(*SENSOR, strict=True))


def examples(count: int = 20) -> tuple[list[Any], list[Any]]:
    return [[float(n), 0.5] for n in range(count)], [n % 3 for n in range(count)]


def write(kind: str, directory: Path, x: Any, y: Any, **settings: Any) -> DataConfig:
    path, rows = directory / f"data.{kind}", list(zip(x, y, strict=True))
    match kind:
        case "csv":
            path.write_text("label,a,b\n" + "".join(f"{b},{','.join(map(str, a))}\n" for a, b in rows))
        case "jsonl":
            path.write_text("".join(json.dumps({"x": a, "label": b}) + "\n" for a, b in rows))
        case "parquet":
            parquet.write_table(pyarrow.table({"x": x, "label": y}), path, row_group_size=4)
        case "npz" | "fortran":
            with path.open("wb") as file:
                np.savez_compressed(file, x=np.array(x, order="C" if kind == "npz" else "F"), y=y)
        case "store":
            Examples(path).extend(np.array(x), np.array(y))
        case "tiff" | "wav":
            for n, (a, b) in enumerate(rows):
                name = path / f"{b}/{n}.{kind}"
                name.parent.mkdir(parents=True, exist_ok=True)
                if kind == "wav":
                    soundfile.write(name, a, 8000, "FLOAT")
                else:
                    write_image(name, np.array([a], np.float32))
                os.utime(name, (n, n))
        case _:
            SENSOR[:] = x, y
            return DataConfig(function=f"{__name__}:{kind}", **settings)
    return DataConfig(path=path, **settings)


def read(config: DataConfig, note: str) -> list[int]:
    """Return the numbers of the examples, after checking their labels and the note."""
    data = load(config, CARD)
    assert data.notes[0].startswith(note)
    assert data.y.tolist() == (data.x[:, 0] % 3).tolist()
    return [int(each) for each in data.x[:, 0]]


@pytest.mark.parametrize("kind", KINDS)
def test_few_unusable_examples_are_skipped_and_counted(tmp_path: Path, kind: str) -> None:
    x, y = examples()
    y[0], y[19] = 7, 3
    # An application cannot add NaN to a store.
    x[1][1], y[1] = (0.5, 9) if kind == "store" else (np.nan, 1)
    assert read(write(kind, tmp_path, x, y), "skipped 3 unusable of 20") == list(range(2, 19))


@pytest.mark.parametrize("kind", KINDS)
def test_source_with_many_unusable_examples_is_rejected(tmp_path: Path, kind: str) -> None:
    x, y = examples()
    with pytest.raises(DataError, match=r"the label 7.* is not one .* 6 of 20 examples are unusable"):
        load(write(kind, tmp_path, x, [7] * 6 + y[6:]), CARD)


@pytest.mark.parametrize("kind", KINDS)
def test_source_above_the_limit_yields_its_newest_examples(tmp_path: Path, kind: str) -> None:
    assert read(write(kind, tmp_path, *examples(50), max_examples=17), "only the newest 17") == list(range(33, 50))


@pytest.mark.parametrize("kind", ["npz", "fortran", "store", "batches"])
@pytest.mark.long
def test_source_far_above_the_limit_is_never_in_memory(tmp_path: Path, kind: str) -> None:
    config = write(kind, tmp_path, np.zeros((1200, 5000), np.float32), np.arange(1200), max_mib=1)
    tracemalloc.start()
    try:
        assert load(config).y.tolist() == list(range(1148, 1200))
        assert tracemalloc.get_traced_memory()[1] < 10e6
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", ["csv", "npz"])
def test_labels_that_start_at_1_are_rejected_although_few_are_unknown(tmp_path: Path, kind: str) -> None:
    with pytest.raises(DataError, match="subtract 1"):
        load(write(kind, tmp_path, examples()[0], [*range(1, 11)] * 2), card(shape=(2,), classes=10))


@pytest.mark.parametrize("kind", ["csv", "jsonl", "parquet", "pair", "batches"])
@pytest.mark.parametrize("odd", [[1.0], [], [1.0, None], [1.0, 2.0, 3.0]])
def test_first_example_does_not_decide_the_shape(tmp_path: Path, kind: str, odd: list[Any]) -> None:
    x, y = examples()
    assert read(write(kind, tmp_path, [odd, *x[1:]], y), "skipped 1 ") == list(range(1, 20))


@pytest.mark.long_cases
@pytest.mark.parametrize("kind", ["csv", "jsonl"])
@pytest.mark.parametrize("at", [0, 10])
@pytest.mark.parametrize(
    "line",
    [bytes(900), b"1,\xff\xfe,2", b'1,"0.', b'{"x": [1, 2', b'{"boot": 1}', b'{"x": "?", "label": []}', b"[" * 3000],
    ids=range(7),
)
def test_corrupt_line_costs_no_other_line(tmp_path: Path, kind: str, at: int, line: bytes) -> None:
    config, path = write(kind, tmp_path, *examples()), tmp_path / f"data.{kind}"
    lines = path.read_bytes().split(b"\n")
    for place in (at + 5, at):
        lines.insert(place + (kind == "csv"), line)
    path.write_bytes(b"\n".join(lines))
    assert read(config, "skipped 2 ") == list(range(20))


@pytest.mark.parametrize("kind", ["csv", "jsonl"])
def test_compressed_log_without_its_end_is_read(tmp_path: Path, kind: str) -> None:
    config, path = write(kind, tmp_path, *examples(2000)), tmp_path / f"data.{kind}"
    path.write_bytes(gzip.compress(path.read_bytes())[:-30])
    assert len(read(config, "line ")) > 1900


def test_first_recording_does_not_decide_the_rate_and_a_truncated_one_is_skipped(tmp_path: Path) -> None:
    config, first = write("wav", tmp_path, *examples()), tmp_path / "data.wav/0/0.wav"
    soundfile.write(first, [0.0, 0.0], 44_100)
    os.utime(first, (0, 0))
    os.truncate(tmp_path / "data.wav/1/19.wav", 20)
    write_image(tmp_path / "data.wav/1/cover.png", np.zeros((2, 2), np.uint8))
    assert read(config, "skipped 3 ") == list(range(1, 19))


def test_recording_above_the_limit_yields_its_end(tmp_path: Path) -> None:
    samples = np.arange(2_000_500, dtype=np.float32)
    data = load(write("wav", tmp_path, [samples], [0], max_mib=2), card(shape=(1000,)))
    np.testing.assert_array_equal(data.x.ravel(), samples[-519_500:-500])


def test_corrupt_row_and_page_of_a_store_are_skipped(tmp_path: Path) -> None:
    config, path = write("store", tmp_path, *examples(2000)), tmp_path / "data.store/examples.db"
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE examples SET arrays = x'00' WHERE id = 1")
        (middle,) = connection.execute("SELECT arrays FROM examples WHERE id = 1000").fetchone()
    with path.open("r+b") as file:
        file.seek(file.read().index(middle) // 4096 * 4096)
        file.write(bytes(4096))
    found = read(config, "skipped ")
    assert (found[0], found[-1], 1900 < len(found) < 1990) == (1, 1999, True)


def test_parquet_reads_decimals_and_skips_a_corrupt_row_group(tmp_path: Path) -> None:
    path, columns = tmp_path / "table", {"a": [*map(Decimal, range(20))], "b": [Decimal("0.25")] * 19 + [None]}
    parquet.write_table(pyarrow.table(columns | {"label": examples()[1]}), path, row_group_size=4)
    path.write_bytes(b"PAR1" + bytes(40) + path.read_bytes()[44:])
    assert read(DataConfig(path=path), "skipped 5 ") == list(range(4, 19))


def test_skipping_changes_none_of_the_callers_arrays() -> None:
    x, y, w = np.array(examples()[0]), np.eye(3)[examples()[1]], np.arange(20) - 1
    y[1] = 0
    assert load(DataConfig(), CARD, arrays=(x, y, w)).x[:, 0].tolist() == list(range(2, 20))
    assert x.tolist() == examples()[0]


@pytest.mark.long_cases
@pytest.mark.parametrize("kind", ["csv", "jsonl"])
@pytest.mark.parametrize("zeros", [0, 5000])
@pytest.mark.parametrize("torn", [3, 1500])
def test_compressed_log_that_continues_after_a_power_cut_loses_one_line(
    tmp_path: Path, kind: str, zeros: int, torn: int
) -> None:
    config, path = write(kind, tmp_path, *examples(2000)), tmp_path / f"data.{kind}"
    lines, at, logger = path.read_bytes().splitlines(True), torn + 1 + (kind == "csv"), zlib.compressobj(wbits=31)
    before = logger.compress(b"".join(lines[:at])[:-2]) + logger.flush(zlib.Z_SYNC_FLUSH)
    path.write_bytes(before + bytes(zeros) + gzip.compress(b"".join(lines[at:])))
    assert read(config, "skipped 1 ") == [n for n in range(2000) if n != torn]


def test_gzip_member_with_a_wrong_checksum_is_skipped_and_counted(tmp_path: Path) -> None:
    config, path = write("csv", tmp_path, *examples()), tmp_path / "data.csv"
    lines = path.read_bytes().splitlines(True)
    members = (gzip.compress(b"".join(part), 0) for part in (lines[:11], lines[11:15], lines[15:]))
    path.write_bytes(b"".join(members).replace(b"11.0,", b"41.0,"))
    assert read(config, "skipped 4 ") == [*range(10), *range(14, 20)]


@pytest.mark.parametrize("code", [65535.0, -9999.0])
def test_example_with_the_error_code_of_a_sensor_is_skipped(tmp_path: Path, code: float) -> None:
    x, y = examples()
    x[0][1] = code
    data = load(write("csv", tmp_path, x, y), replace(CARD, inputs=(replace(CARD.inputs[0], range=(0.0, 20.0)),)))
    assert data.x.tolist() == x[1:]
    assert data.notes[0].startswith("skipped 1 ")


@pytest.mark.parametrize("dtype", [b"<z8", b"(,8", b"f,("])
def test_store_row_with_a_corrupt_dtype_is_skipped(tmp_path: Path, dtype: bytes) -> None:
    config, row = write("store", tmp_path, *examples()), example_store.pack({"x": np.zeros(2)}).replace(b"<f8", dtype)
    with closing(sqlite3.connect(tmp_path / "data.store/examples.db")) as connection, connection:
        connection.execute("UPDATE examples SET arrays = ? WHERE id = 1", (row,))
    assert read(config, "skipped 1 ") == list(range(1, 20))


def test_store_row_with_a_corrupt_id_does_not_hide_later_rows(tmp_path: Path) -> None:
    config, path = write("store", tmp_path, *examples()), tmp_path / "data.store/examples.db"
    data = bytearray(path.read_bytes())
    page = root_page(path, "examples")
    # The page's header has 8 bytes, and then the offset of each row. A row starts with its length and its id.
    at = page + int.from_bytes(data[page + 10 : page + 12]) + 1
    assert data[at] == 2
    data[at] = 120
    path.write_bytes(data)
    # The wrong id also misleads the binary search for its neighbors.
    assert set(load(config, CARD).x[:, 0]) >= set(range(5, 20))


def root_page(path: Path, name: str) -> int:
    """Return the offset of a table or an index in a database."""
    with closing(sqlite3.connect(path)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (name,)).fetchone()
    return int(page - 1) * 4096


def test_store_with_a_corrupt_index_keeps_its_examples_and_fingerprints(tmp_path: Path) -> None:
    config, path = write("store", tmp_path, *examples()), tmp_path / "data.store/examples.db"
    before = sources.stamp(config), example_store.fingerprints(path.parent).tolist()
    with path.open("r+b") as file:
        file.seek(root_page(path, "by_time"))
        file.write(bytes(4096))
    assert (sources.stamp(config), example_store.fingerprints(path.parent).tolist()) == before
    assert len(load(config, CARD)) == 20


@pytest.mark.parametrize("kind", ["npz", "parquet", "csv"])
def test_file_with_a_corrupt_end_is_unreadable_and_not_missing(tmp_path: Path, kind: str) -> None:
    config, path = write(kind, tmp_path, *examples()), tmp_path / f"data.{kind}"
    data = bytearray(gzip.compress(path.read_bytes()) if kind == "csv" else path.read_bytes())
    # These are the offset of the archive's directory, the footer's length, and the checksum.
    data[-4 if kind == "npz" else -8] ^= 0x55
    path.write_bytes(data)
    with pytest.raises(DataError, match="is corrupt") as caught:
        load(config, CARD)
    assert caught.value.problem is DataProblem.UNREADABLE
