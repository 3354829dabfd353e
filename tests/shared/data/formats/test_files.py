"""Covers files as devices have them: each is read as what it means, or rejected with its place and what to do."""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import gzip
import io
import os
import struct
import traceback
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Input

DIGITS = zoo.load_card("digits")
CARD = with_output(dataclasses.replace(DIGITS, inputs=(Input(shape=(2,)),)), shape=(3,), classes=3)
NAMED = with_output(CARD, class_names=("rest", "walk", "Größe"))

ROWS = [[0.5, 1.0], [1.5, 0.0], [2.5, 1.0]]
LABELS = [0, 1, 2]
TABLE = "label,a,b\n0,0.5,1\n1,1.5,0\n2,2.5,1\n"

READ: dict[str, Any] = {
    "plain": TABLE,
    "byte order mark": "\ufeff" + TABLE,
    "UTF-16 of a spreadsheet": ("\ufeff" + TABLE).encode("utf-16-le"),
    "undecodable comment": ("# Größe\n" + TABLE).encode("latin-1"),
    "title": "Measurements March,,\n,,\n" + TABLE,
    "preamble": "Logger 7\nSerial;12\n\n" + TABLE,
    "joined files in another order": TABLE[:18] + "B,label,a\n0,1,1.5\n1,2,2.5\n",
    "switches": "label,a,b\n0,0.5,True\n1,1.5,off\n2,2.5,ON\n",
    "decimal commas in quotes": 'label,a,b\n0,"0,5",1\n1,"1,500",0\n2,"2,5",1\n',
    "labels as floats": "label,a,b\n0.0,0.5,1\n1.0,1.5,0\n2.0,2.5,1\n",
    "semicolons": TABLE.replace(",", ";"),
    "tabs": TABLE.replace(",", "\t"),
    "bars": TABLE.replace(",", "|"),
    "blanks as numpy writes them": "# " + TABLE.replace(",", " "),
    "blanks after commas": TABLE.replace(",", ", "),
    "decimal commas": TABLE.replace(",", ";").replace(".", ","),
    "decimal commas, labels too": "label;a;b\n0,0;0,5;1,0\n1,0;1,5;0,0\n2,0;2,5;1,0\n",
    "CRLF": TABLE.replace("\n", "\r\n"),
    "old Mac": TABLE.replace("\n", "\r"),
    "another case": TABLE.replace("label", "Label "),
    "quotes": TABLE.replace("label,a,b", '"label","a","b"').replace("0.5", '"0.5"'),
    "separator is told": "sep=;\r\n" + TABLE.replace(",", ";"),
    "comments": "# exported, 2026-12-17\n\n" + TABLE + "# end\n",
    "blank lines": "\n" + TABLE.replace("\n", "\n\n") + "  \n,,\n",
    "joined files": TABLE[:18] + "label,a,b\n" + TABLE[18:],
    "index of pandas": ",label,a,b\n0,0,0.5,1\n1,1,1.5,0\n2,2,2.5,1\n",
    "index of pandas, saved twice": "Unnamed: 0,label,a,b\n0,0,0.5,1\n1,1,1.5,0\n2,2,2.5,1\n",
    "separator at the end of lines": TABLE.replace("\n", ",\n"),
    "separator at the end of rows alone": TABLE[:10] + TABLE[10:].replace("\n", ",\n"),
    "separator at the end of rows, and a torn one": TABLE[:10] + TABLE[10:].replace("\n", ",\n") + "1,0.5,",
    "separator at the end of one row": TABLE[:-1] + ",\n",
    "no line break at the end": TABLE[:-1],
    "torn last line": TABLE + "1,0.",
    "torn last number": TABLE + "1,0.5,-",
    "torn in quotes": TABLE + '1,"0.5',
    "power cut": TABLE.encode() + b"1,0." + bytes(5000),
    "power cut in the middle": TABLE[:18].encode() + b"1,2" + bytes(90) + b"1,3,4\n" + TABLE[18:].encode(),
    "gzip": gzip.compress(TABLE.encode()),
}


@pytest.mark.long_cases
@pytest.mark.parametrize("name", READ)
def test_unambiguous_csv_variants_load_the_same_examples(tmp_path: Path, name: str) -> None:
    content = READ[name]
    path = tmp_path / "DATA.CSV"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    data = load(DataConfig(path=path), CARD)
    assert data.x.tolist() == ROWS
    assert data.y.tolist() == LABELS
    assert len(data.notes) == ("torn" in name or "power cut" in name)


def test_a_short_row_costs_only_itself_among_integer_rows_that_end_with_a_separator(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    path.write_text("label,a,b\n1,17,\n" + "1,17,532,\n" * 10)
    assert load(DataConfig(path=path), CARD).x.tolist() == [[17, 532]] * 10


def test_class_names_are_accepted_as_csv_labels(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    path.write_bytes("label,a,b\nrest,0.5,1\nWALK,1.5,0\nGröße,2.5,1\n".encode())
    assert load(DataConfig(path=path), NAMED).y.tolist() == LABELS
    data = load(DataConfig(path=path))
    assert [data.names[label] for label in data.y] == ["rest", "WALK", "Größe"]


def test_quoted_csv_cell_may_contain_line_breaks(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    path.write_text('label,note,a,b\n0,"two\nlines",0.5,1\n1,,1.5,0\n2,x,2.5,1\n')
    assert load(DataConfig(path=path, ignore=("note",)), CARD).x.tolist() == ROWS


def test_numbered_columns_in_lexicographic_order_are_rejected(tmp_path: Path) -> None:
    card = dataclasses.replace(CARD, inputs=(Input(shape=(12,)),))
    names = [f"p{number}" for number in range(12)]
    path = tmp_path / "d.csv"
    for order in (names, names[::-1], sorted(names)):
        path.write_text(f"label,{','.join(order)}\n1{',0.5' * 12}\n")
        muddled = order == sorted(names)
        with pytest.raises(DataError, match="'p11' comes before 'p2'") if muddled else contextlib.nullcontext():
            load(DataConfig(path=path), card)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "the file is empty"),
        ("\n\n", "the file is empty; expected a header line"),
        ("label,a,b\n", "no examples"),
        ("a,b,c\n1,2,3\n", "line 1: there is no column 'label' .found 'a', 'b', 'c'.; set `label` to the name"),
        ("1,2,3\n1,2,3\n", "line 1: found numbers instead of column names"),
        ("label\n1\n", "no columns other than 'label'"),
        ("label,a,b,label\n1,2,3,1\n", "columns 1 and 4 have the same name, 'label'"),
        ("label,a,b\n1,,3\n", "line 2, column 'a': the value is missing"),
        ("label,a,b\n\n1,2,nan\n", "line 3, column 'b': the value is missing"),
        ("label,a,b\n1,1e300,3\n", "line 2, column 'a': '1e300' is not finite"),
        ("time,label,a,b\n10:00,1,2,3\n", "column 'time': '10:00' is not a number; .* ignore = \\['time'\\]"),
        (
            "n,label,a,b\n7,1,2,3\n",
            "shape \\(3,\\), but the model expects \\(2,\\); if a column is not a model input .* `ignore`",
        ),
        ('label,a,b\n1,"2,500",3\n', "line 2, column 'a': '2,500' may have a thousands separator.*`decimal`"),
        ("label;a;b\n1;987;3\n1;1.019;3\n", "line 3, column 'a': '1.019' may have a thousands separator"),
        ("label,a,b\n1,987,3\n1,988,3\n1,1,019,\n", "line 4: the row has one value too many, and 1,019 looks like"),
        ("label,a,b\n1,2_0,3\n", "'2_0' is not a number"),
        ("label,a,b\n1,2 kW,3\n", "'2 kW' is not a number"),
        ("label,a,b\nb,c,label\n1,2,0\n", "line 3: a second header above it has other columns"),
        ("label,a,b\n1;2;3\n1;2;3\n", "3 values, separated by ';', but the header in line 1 .* separated by ','"),
        (f"label,a,{'b' * 200_000}\n1,2,3\n", "line 1: a name has over 131,072 characters"),
        (f"label,a,b\n1,2,{'3' * 200_000}\n", "line 2: a cell has over 131,072 characters"),
        ("label,a,b\n1,2,5,3,0\n", "line 2: the number of values .5. does not match .* columns .3."),
        ("label,a,b\n1,2\n1,2,3\n", "line 2: the number of values .2. does not match .* columns .3."),
        ("label;a;b\n1;2,5;3\n1;1.234;3\n", "line 3, column 'a': '1.234' may have"),
        (
            "label,a,b\nfive,2,3\n",
            "line 2, column 'label': the label 'five' is not a number, and the model has no class names.*--class-name",
        ),
        ("label,a,b\n,2,3\n", "line 2, column 'label': the label is missing"),
        ("label,a,b\n3,2,3\n", "line 2, column 'label': the label 3 is not one .*0 to 2.; if your labels start at 1"),
        ("label,a,b\n-1,2,3\n", "the label -1 is not one .*0 to 2.; correct it"),
        ("label,a,b\n0.5,2,3\n", "the label '0.5' is not an integer"),
        ('label,a,b\n1,"2,3\n1,2,3\n1,2,3\n', "line 2: a closing quotation mark is missing"),
        ('label,a,b\n1,2,"3\n1,2,3\n1,2,3', "line 2: a closing quotation mark is missing"),
        ("a,b,label\n#N/A,2,1\n", "line 2, column 'a': the value is missing"),
        ("a,b,label\n#DIV/0!,2,1\n", "line 2, column 'a': '#DIV/0!' is not a number"),
        ("label,a,b\n1,2,3\n1,,3", "line 3, column 'a': the value is missing"),
        ("label,a,b\n1,2,3\n3,2,3", "line 3, column 'label': the label 3 is not one"),
        ("label,a,b\n1,2,3,4\n", "line 2: the number of values .4. does not match .* columns .3."),
        ("MZ\0\0", "is not in a supported format.*data.function"),
    ],
    ids=lambda text: text[:40],
)
def test_ambiguous_csv_is_rejected_with_its_path(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "d.csv"
    path.write_text(text, newline="")
    with pytest.raises(DataError, match=says) as caught:
        load(DataConfig(path=path), CARD)
    assert str(caught.value).startswith(str(path))


@pytest.mark.parametrize("separator", ", ")
def test_row_names_need_no_place_in_the_header(tmp_path: Path, separator: str) -> None:
    path, text = tmp_path / "d.csv", '"a","b","label"\n"1",2,3,1\n"2",4,5,0\n'
    for content, copies in ((text, 1), (f'"",{text}', 1), (text * 2, 2)):
        path.write_text(content.replace(",", separator))
        assert load(DataConfig(path=path), CARD).x.tolist() == [[2, 3], [4, 5]] * copies
    path.write_text((text.replace('"2"', '"1"') + '"3",4,5,0\n').replace(",", separator))
    with pytest.raises(DataError, match=r"4 values|number of values"):
        load(DataConfig(path=path), CARD)


def test_csv_with_header_resembling_magic_bytes_loads(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("PK,[b],label\n2,3,1\n4,5,0\n")
    data = load(DataConfig(path=tmp_path / "d.csv"), CARD)
    assert (data.x.tolist(), data.y.tolist()) == ([[2, 3], [4, 5]], [1, 0])


def test_ignored_columns_are_excluded_from_inputs(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    path.write_text("time,label,a,id,b\n10:00,1,2,7,3\n")
    assert load(DataConfig(path=path, ignore=("Time", "id")), CARD).x.tolist() == [[2, 3]]


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_unreadable_file_reports_permission_denied(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    path.write_text(TABLE)
    path.chmod(0)
    with pytest.raises(DataError, match="Permission denied"):
        load(DataConfig(path=path))


def test_named_pipe_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(DataError, match="is not a regular file"):
        load(DataConfig(path=tmp_path / "pipe"))


# --- Arrays ---


X = np.arange(6, dtype=np.uint8).reshape(3, 2)
Y = np.array(LABELS)


@pytest.mark.parametrize("dtype", ["u1", "i8", "f2", "f4", "f8", ">f8", ">i2", "?"])
@pytest.mark.parametrize("order", ["C", "F"])
def test_npz_arrays_load_with_any_numeric_dtype_and_memory_order(tmp_path: Path, dtype: str, order: Any) -> None:
    np.savez_compressed(tmp_path / "d.NPZ", X=np.asarray(X, dtype=dtype, order=order), y=Y)
    (tmp_path / "d.NPZ.npz").rename(tmp_path / "d.NPZ")
    x, _ = load(DataConfig(path=tmp_path / "d.NPZ", scale=1.0), CARD).batch(np.arange(3))
    np.testing.assert_array_equal(x, X.astype(dtype).astype(np.float32))


@pytest.mark.long
def test_npz_loads_while_another_thread_is_parsing_a_header(tmp_path: Path) -> None:
    def count_examples() -> int:
        return len(load(DataConfig(path=tmp_path / "d.npz", scale=1.0), CARD).x)

    def load_in_other_thread(phase: str, info: dict[str, int]) -> None:
        # Threads can switch inside the parser only during a garbage collection.
        caller = traceback.extract_stack(limit=2)[0]
        if caller.name == "parse" and phase == "start" and len(others) < 8:
            others.append(other_thread.submit(count_examples))
            wait(others, timeout=0.02)

    np.savez(tmp_path / "d.npz", x=X, y=Y)
    others: list[Future[int]] = []
    threshold = gc.get_threshold()
    with ThreadPoolExecutor(1) as other_thread:
        gc.callbacks.append(load_in_other_thread)
        gc.set_threshold(1, 10**6, 10**6)
        try:
            count = count_examples()
        finally:
            gc.set_threshold(*threshold)
            gc.callbacks.remove(load_in_other_thread)
    assert {count, *(other.result() for other in others)} == {len(X)}


def test_npy_inputs_load_only_with_a_separate_labels_file(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    np.save(tmp_path / "y.npy", Y)
    data = load(DataConfig(path=tmp_path / "x.npy", labels=tmp_path / "y.npy"), CARD)
    assert (data.x.tolist(), data.y.tolist()) == (X.tolist(), LABELS)
    with pytest.raises(DataError, match="contains only one array; set `labels`"):
        load(DataConfig(path=tmp_path / "x.npy"), CARD)


@pytest.mark.parametrize(
    ("arrays", "says"),
    [
        ({"x": X}, "no array 'y' .found 'x'.; set `y`"),
        ({"arr_0": X, "arr_1": Y}, "no array 'x' .found 'arr_0', 'arr_1'.; set `x`"),
        ({"x": np.array([{}] * 6), "y": Y}, "contains Python objects, which are not safe to load"),
    ],
)
def test_invalid_npz_archive_is_rejected_with_the_reason(tmp_path: Path, arrays: dict[str, Any], says: str) -> None:
    np.savez(tmp_path / "d.npz", **arrays)
    with pytest.raises(DataError, match=says):
        load(DataConfig(path=tmp_path / "d.npz"), CARD)


def test_oversized_array_header_is_rejected_before_allocation(tmp_path: Path) -> None:
    """Also one that compresses well: the size on disk says nothing."""
    np.savez_compressed(tmp_path / "d.npz", x=np.zeros((1, 4 << 20), np.uint8), y=np.zeros(1))
    assert (tmp_path / "d.npz").stat().st_size < 100_000
    with pytest.raises(DataError, match="exceeds the limit"):
        load(DataConfig(path=tmp_path / "d.npz", max_mib=2))
    header = np.lib.format.magic(1, 0) + struct.pack("<H", 118)
    shape = b"{'descr': '<f8', 'fortran_order': False, 'shape': (1000000000000, 64), }"
    (tmp_path / "x.npy").write_bytes(header + shape.ljust(117) + b"\n")
    with pytest.raises(DataError, match="but the file contains 0"):
        load(DataConfig(path=tmp_path / "x.npy", labels=tmp_path / "x.npy", max_mib=2))


def test_truncated_npz_is_reported_as_empty_or_still_being_written(tmp_path: Path) -> None:
    path = tmp_path / "d.npz"
    np.savez(path, x=X, y=Y)
    whole = path.read_bytes()
    for size in (0, 5, 100, len(whole) // 2, len(whole) - 1):
        path.write_bytes(whole[:size])
        with pytest.raises(DataError, match="empty" if not size else "still being written"):
            load(DataConfig(path=path))


def _idx(path: Path, array: np.ndarray, code: int = 0x08, *, compress: bool = False) -> Path:
    raw = bytes([0, 0, code, array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape) + array.tobytes()
    path.write_bytes(gzip.compress(raw) if compress else raw)
    return path


@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize(("code", "dtype"), [(0x08, "u1"), (0x0D, ">f4")])
def test_idx_image_and_label_files_load_in_native_byte_order(
    tmp_path: Path, compress: bool, code: int, dtype: str
) -> None:
    images = _idx(tmp_path / "images", X.astype(dtype), code, compress=compress)
    labels = _idx(tmp_path / "labels", Y.astype(np.uint8), compress=compress)
    data = load(DataConfig(path=images, labels=labels))
    assert (data.x.tolist(), data.y.tolist()) == (X.tolist(), LABELS)
    assert data.x.dtype.isnative


@pytest.mark.parametrize(
    ("raw", "says"),
    [
        (b"\0\0\x08\x03\0\0", "the header is truncated"),
        (b"\0\0\x08\x01\0\0\0\x05abc", "declares 5 bytes of data, but the file contains 3"),
        (b"\0\0\x08\x01\0\0\0\x01abc", "declares 1 bytes of data, but the file contains more"),
        (b"\0\0\x08\x02\xff\xff\xff\xff\xff\xff\xff\xff", "exceeds the limit"),
        (b"\0\0\x07\x01\0\0\0\0", "not in .npy or IDX format"),
        (gzip.compress(b"\0\0\x08\x01\0\0\0\x05abcde", mtime=0)[:-9], "corrupt or still being written"),
    ],
)
def test_malformed_idx_file_is_rejected_with_the_reason(tmp_path: Path, raw: bytes, says: str) -> None:
    path = tmp_path / "images"
    path.write_bytes(raw)
    with pytest.raises(DataError, match=says):
        load(DataConfig(path=path, labels=path))


def _samples() -> list[bytes]:
    archive = io.BytesIO()
    np.savez_compressed(archive, x=X, y=Y)
    tables = [content if isinstance(content, bytes) else content.encode() for content in READ.values()]
    return [*tables, archive.getvalue(), b"\0\0\x08\x02\0\0\0\x03\0\0\0\x02abcdef"]


@pytest.mark.long
@settings(max_examples=100, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_fuzzed_data_file_loads_or_raises_data_error(tmp_path: Path, data: st.DataObject) -> None:
    raw = bytearray(data.draw(st.sampled_from(_samples())))
    for _ in range(data.draw(st.integers(0, 4))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    path = tmp_path / data.draw(st.sampled_from(["d.csv", "d.npz", "d.npy", "d"]))
    path.write_bytes(bytes(raw[: data.draw(st.integers(0, len(raw)))]))
    for card in (None, CARD, NAMED):
        with contextlib.suppress(DataError):
            assert len(load(DataConfig(path=path, labels=path if "." not in path.name else None), card)) >= 1
