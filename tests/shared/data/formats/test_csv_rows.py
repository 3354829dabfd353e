"""NumPy's parser and the row-by-row rules give the same examples, and doubtful tables name their setting."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest

from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats import csv_rows
from fleetfed.shared.errors import ConfigError, DataError
from tests.shared.data.examples import card

MODEL = card(shape=(2,), class_names=("cat", "dog", "Größe"))
ODD_CELLS = (
    '', ' ', 'NA', 'nan', 'inf', '1e39', '1_0', '0x1', '+.5', '-.5', '.-5', '1.2.3', '-', '.', '1-2', '1. 5', '1.5e3',
    '99999999999999999999', '"a""b"', '5.', ' 7', '1,5', '1,019', '1.019', '\u22123', '\u0663', 'true', '"4"', '"4',
    '4"', ' "cat"', '"a,b"', '"a\nb"', '""', '#5', '# x', 'label', 'bird', '\x00', '3\x0c',
)  # fmt: skip


def generate(rng: random.Random) -> str:
    separator = rng.choice(",,;\t| ")
    names = rng.sample([*rng.choice([("a", "b"), ("0", "1")]), "label", "note"], 4)
    mark = rng.choice(".,") if separator != "," else "."
    quote = rng.choice(["{}", "{}", '"{}"'])
    forms = rng.choice(
        [["{:.2f}"], ["{:.0f}", "{:.7f}"], ["{!r}"], ["{:.20f}", "{:09.3f}"], ["{:e}"], ["{:.2f}"] * 9 + ["{:e}"]]
    )
    lines = [separator.join(names)]
    for _ in range(60):
        numbers = {name: rng.choice(forms).format(rng.gauss(0, 9)) for name in names}
        row = {name: text.replace(".", mark) for name, text in numbers.items()}
        row |= {"label": quote.format(rng.choice(["cat", "DOG", "2", f"1{mark}0"])), "note": quote.format("n")}
        cells = [row[name] for name in names]
        chance = rng.random()
        if chance < 0.06:
            cells[rng.randrange(4)] = rng.choice(ODD_CELLS)
        elif chance < 0.09:
            cells = rng.choice(
                [[], [""] * 4, cells[:3], [*cells, ""], [*cells, "1"], names, names[::-1], ["#", *cells[1:]]]
            )
        lines.append(separator.join(cells))
    return "\n".join(lines) + rng.choice(["\n", "\n", ""])


def outcome(config: DataConfig, model: Any) -> object:
    try:
        data = load(config, model)
    except DataError as error:
        return str(error)
    return data.x.tolist(), data.y.tolist(), data.names, data.notes


@pytest.mark.long
def test_fast_and_slow_paths_agree_on_generated_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fleetfed.shared.data.text.lines._BLOCK_BYTES", 200)
    parse_block, taken = csv_rows._Rows._parse_block, []

    def counted(rows: Any, block: str) -> Any:
        parsed = parse_block(rows, block)
        taken.append(parsed is not None)
        return parsed

    path = tmp_path / "d.csv"
    # The header is found in the first rows, and these form one block.
    monkeypatch.setattr("fleetfed.shared.data.text.header._SAMPLED_LINES", 4)
    for seed in range(200):
        rng = random.Random(seed)
        path.write_text(generate(rng))
        config = DataConfig(path=path, ignore=("note",))
        model = rng.choice([MODEL, MODEL, None])
        monkeypatch.setattr(csv_rows._Rows, "_parse_block", counted)
        fast = outcome(config, model)
        monkeypatch.setattr(csv_rows._Rows, "_parse_block", lambda *_: None)
        assert fast == outcome(config, model), seed
    assert min(taken.count(True), taken.count(False)) > 300


@pytest.mark.long
def test_late_row_settles_the_commas_of_earlier_ones(tmp_path: Path) -> None:
    path = tmp_path / "d.tsv"
    path.write_text("a\tb\tlabel\n" + "1,019\t2\t0\n" * 20_000)
    with pytest.raises(DataError, match=r"line 2, column 'a': '1,019' .* `decimal`"):
        load(DataConfig(path=path), MODEL)
    assert load(DataConfig(path=path, decimal="."), MODEL).x[0, 0] == 1019
    path.write_text(path.read_text() + "1,5\t2\t0\n")
    assert load(DataConfig(path=path), MODEL).x[0, 0] == pytest.approx(1.019)


def test_rows_that_begin_with_a_hash_are_read_or_counted(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    path.write_text('lot,a,b,label\n#5,1,2,0\n"#7",1,2,0\n# a comment\n#8,1,2\nA1,1,2,0\nA2,1,2,0\n')
    data = load(DataConfig(path=path, ignore=("lot",)), MODEL)
    assert (len(data), data.notes[0][:23]) == (4, "skipped 1 unusable of 5")


def test_undecodable_bytes_matter_only_where_they_are_used(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    model = card(shape=(2,), columns=("a", "b"), class_names=MODEL.class_names)
    path.write_text("a,b,Prüfer,label\n1,2,Müller,cat\n", encoding="cp1252")
    assert len(load(DataConfig(path=path), model)) == 1
    path.write_text("a,°C,label\n1,2,cat\n", encoding="cp1252")
    data = load(DataConfig(path=path), MODEL)
    assert (data.columns, "`encoding`" in data.notes[0]) == (("a", "\ufffdC"), True)
    with pytest.raises(DataError, match=r"the name '.C' .*`encoding`.*windows-1252"):
        load(DataConfig(path=path), card(shape=(2,), columns=("a", "°C")))
    path.write_text("Ø,µ,label\n1,2,cat\n", encoding="cp1252")
    with pytest.raises(DataError, match="`encoding`"):
        load(DataConfig(path=path), MODEL)
    path.write_text("a,b,label\n" + "1,2,cat\n" * 9 + "1,2,Größe\n", encoding="cp1252")
    with pytest.raises(DataError, match=r"line 11, column 'label': .*`encoding`"):
        load(DataConfig(path=path), model)
    assert load(DataConfig(path=path, encoding="windows-1252"), model).y[-1] == 2
    assert len(load(DataConfig(path=path), card(shape=(2,), class_names=("cat", "dog", "fox")))) == 9


@pytest.mark.parametrize("name", ["latin-1", "latin_1", "cp850", "mac_roman", "utf_8_sig", "utf_16_le", "cp1250"])
def test_encoding_takes_the_names_that_pandas_takes(tmp_path: Path, name: str) -> None:
    (tmp_path / "d.csv").write_text("a,b,label\n1,2,Größe\n", encoding=name)
    assert load(DataConfig(path=tmp_path / "d.csv", encoding=name), MODEL).y.tolist() == [2]


def test_label_with_an_underscore_is_not_a_number(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("a,b,label\n1,2,0_1\n")
    assert load(DataConfig(path=tmp_path / "d.csv")).names == ("0_1",)


@pytest.mark.parametrize(
    ("written", "setting"), [("utf-16", "cp1252"), ("utf-8-sig", "gbk"), ("utf-16-be", "utf-16be")]
)
def test_byte_order_mark_overrides_the_setting(tmp_path: Path, written: str, setting: str) -> None:
    (tmp_path / "d.csv").write_text("a,b,label\n1,2,Größe\n", encoding=written)
    assert load(DataConfig(path=tmp_path / "d.csv", encoding=setting), MODEL).y.tolist() == [2]


@pytest.mark.parametrize(
    "settings",
    [{"encoding": "ansi"}, {"encoding": "base64"}, {"encoding": "utf-32"}, {"decimal": ";"}, {"zones": ("CET",)}],
)
def test_invalid_setting_is_named(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=f"`{min(settings)}`"):
        DataConfig(**settings)


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_table_above_the_limit_keeps_the_newest_rows_of_each_class(tmp_path: Path, suffix: str) -> None:
    frame, path = pandas.DataFrame({"a": range(300), "b": 1, "label": np.arange(300) // 100}), tmp_path / f"d.{suffix}"
    write = {
        "csv": frame.to_csv,
        "jsonl": partial(frame.to_json, orient="records", lines=True),
        "parquet": frame.to_parquet,
    }
    write[suffix](path)
    data = load(DataConfig(path=path, max_examples=30), MODEL)
    assert data.x[:, 0].tolist() == [*range(90, 100), *range(190, 200), *range(290, 300)]


def test_distant_whole_number_counts_like_a_near_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fleetfed.shared.data.text.lines._BLOCK_BYTES", 200)
    path, filler = tmp_path / "d.csv", "5;2;0\n" * 200
    text = f"a;b;label\n{filler}987;2;0\n{filler}1,019;2;0\n"
    path.write_text(text.replace(";", "\t"))
    assert load(DataConfig(path=path), MODEL).x[-1, 0] == 1019
    path.write_text(text)
    assert load(DataConfig(path=path), MODEL).x[-1, 0] == pytest.approx(1.019)
    path.write_text(text.replace(",", "."))
    with pytest.raises(DataError, match=r"'1\.019' .* `decimal`"):
        load(DataConfig(path=path), MODEL)


@pytest.mark.parametrize("start", ["a,b,label\n1,,0\n", "# a,b,label\n1,2,0\n"])
def test_new_examples_are_counted_below_the_header_that_training_finds(tmp_path: Path, start: str) -> None:
    path = tmp_path / "d.csv"
    path.write_text(start + "3,4,1\n" * 4)
    assert len(sources.read_fingerprints(DataConfig(), path)) == 5


def test_json_number_has_a_decimal_point_also_among_texts(tmp_path: Path) -> None:
    path = tmp_path / "d.jsonl"
    path.write_text('{"a": 1.019, "b": "20,5", "label": 0}\n' * 3 + '{"a": "2", "b": "20,5", "label": 0}\n')
    assert load(DataConfig(path=path), MODEL).x[0].tolist() == pytest.approx([1.019, 20.5])


@pytest.mark.parametrize("block_bytes", [200, 1 << 16])
def test_points_between_semicolons_need_a_settled_mark(tmp_path: Path, monkeypatch, block_bytes: int) -> None:
    monkeypatch.setattr("fleetfed.shared.data.text.lines._BLOCK_BYTES", block_bytes)
    path, header, rows = tmp_path / "d.csv", "a;b;label\n", "1.104;60;0\n" * 200

    def values(text: str, decimal: str = "") -> list[float]:
        path.write_text(text)
        return np.unique(load(DataConfig(path=path, decimal=decimal), MODEL).x[:, 0]).tolist()

    with pytest.raises(DataError, match=r"line 2, column 'a': '1\.104' .* `decimal`"):
        values(header + rows)
    assert values(header + rows, ",") == values(header + rows + "1.104;60,5;0\n" * 30) == [1104]
    settling = "1.104;12.25;0\n"
    for text in (header + settling + rows, header + rows + settling, (header + rows).replace(";", ",")):
        assert values(text) == pytest.approx([1.104])
