"""Covers that a device parses only what was appended to its log, and gets the same as from the whole log."""

from __future__ import annotations

import gzip
import itertools
import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.pumps import START, model

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import cache
from fleetfed.shared.data.readings.logs import layout, progress, read_log, reader
from fleetfed.shared.data.readings.payloads import ANY_CHANNEL, Cause, Skipped
from fleetfed.shared.data.sensor_config import ChannelSource, SensorConfig
from fleetfed.shared.errors import DataError

HEADER = "time;flow;current;label\n"
FORMS: dict[str, tuple[str, Any]] = {
    "wide": (HEADER, lambda time, value, label: f"{time};{value};2;{label}\n"),
    "long": ("time;tag;value\n", lambda time, value, _: f"{time};flow;{value}\n{time};current;2\n"),
    "JSON": ("", lambda time, value, label: json.dumps({"time": time, "flow": value, "label": label}) + "\n"),
    "InfluxDB": (",result,table,_time,_value,_field\n", lambda time, value, _: f',,0,{time},"{value}",flow\n'),
}
ODD_VALUES = ("", "NA", "1e9", "x", "1,5", "1_0", "inf", "on", "7 l/min", "\0")


def read(config: DataConfig, classes: Any = ()) -> Any:
    skipped = Skipped()
    machines = read_log(config.path, config, model().card.series, skipped, classes)
    readings = {name: each.tolist() for machine in machines.values() for name, each in machine.readings.items()}
    return readings, [machine.stretches for machine in machines.values()], skipped


def read_afresh(config: DataConfig) -> Any:
    kept = dict(progress._latest_without_cache)
    progress._latest_without_cache.clear()
    try:
        return read(replace(config, cache=None))
    finally:
        progress._latest_without_cache.clear()
        progress._latest_without_cache.update(kept)


def lines(first: int, count: int, value: str = "1.5") -> str:
    return "".join(f"{START + n};{value};2;\n" for n in range(first, first + count))


def append(path: Path, content: bytes) -> None:
    with path.open("ab") as file:
        file.write(content)


@pytest.fixture(params=["disk", "memory"])
def config(request: pytest.FixtureRequest, tmp_path: Path) -> DataConfig:
    return DataConfig(path=tmp_path / "log", cache=tmp_path / "cache" if request.param == "disk" else None)


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The numbers of the lines that reach the reader."""
    numbers: list[int] = []
    add = reader.LogReader.add
    monkeypatch.setattr(reader.LogReader, "add", lambda self, batch: numbers.extend(batch.lines) or add(self, batch))
    return numbers


@pytest.mark.long
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_appending_in_any_pieces_equals_reading_it_all_cell_by_cell(config, form, pack, monkeypatch) -> None:
    rng = random.Random(form)
    header, row = FORMS[form]
    values = [rng.choice(ODD_VALUES) if rng.random() < 0.01 else f"{rng.uniform(0, 9):.2f}" for _ in range(600)]
    text = (header + "".join(row(START + n, value, "leak" * (n // 70 % 2)) for n, value in enumerate(values))).encode()
    cuts = [0, *sorted(rng.sample(range(100, len(text)), 8)), len(text)]
    for start, end in itertools.pairwise(cuts):
        append(config.path, pack(text[start:end]))
        resumed = read(config)
        with monkeypatch.context() as slow:
            slow.setattr(reader, "parse_plain", lambda *_: None)
            assert resumed == read_afresh(config)
    assert len(resumed[0]["flow"]) > 580


def test_only_new_lines_are_parsed_also_below_a_second_header(config, parsed) -> None:
    config.path.write_text(HEADER + lines(0, 1000) + "label;current;flow;time\n")
    read(config)
    parsed.clear()
    append(config.path, f";2;7;{START + 1000}\n".encode())
    assert (read(config)[0]["flow"][-1], parsed) == ((START + 1000, 7), [1003])


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "text",
    [
        HEADER + lines(1000, 1200),
        HEADER + lines(0, 500),
        HEADER + lines(0, 600) + lines(600, 1, "2.5") + lines(601, 400),
    ],
    ids=["rotated", "truncated", "edited"],
)
def test_any_other_change_is_noticed(config, text: str) -> None:
    config.path.write_text(HEADER + lines(0, 1000))
    before = read(config)
    config.path.write_text(text)
    assert before != read(config) == read_afresh(config)


def test_corrupt_cache_costs_only_time_and_a_deleted_log_loses_its_entry(tmp_path: Path) -> None:
    config = DataConfig(path=tmp_path / "log", cache=tmp_path / "cache")
    config.path.write_text(HEADER + lines(0, 1000))
    before = read(config)
    (entry,) = config.cache.iterdir()
    entry.write_bytes(entry.read_bytes()[:-50] + bytes(50))
    assert read(config) == before
    cache.delete_orphans(config.cache, [cache.log_identity(config.path)])
    assert entry.exists()
    config.path.unlink()
    cache.delete_orphans(config.cache, [cache.log_identity(config.path)])
    assert not entry.exists()


def test_doubtful_row_is_counted_until_a_later_one_settles_it(config, caplog) -> None:
    config.path.write_text((HEADER + lines(0, 300, "2") + lines(300, 1, "1,019")).replace(";", "\t"))
    readings, _, skipped = read(config)
    assert (len(readings["flow"]), skipped) == (300, {("flow", Cause.AMBIGUOUS): 1})
    assert "line 302, channel flow: '1,019'" in caplog.text
    append(config.path, lines(301, 1, "1,5").replace(";", "\t").encode())
    readings, _, skipped = read(config)
    assert (readings["flow"][300][1], skipped) == (pytest.approx(1.019), {})


def test_mostly_doubtful_log_stops_with_the_setting(config) -> None:
    config.path.write_text(HEADER + lines(0, 10, "1.019"))
    with pytest.raises(DataError, match="`decimal`"):
        read(config)


def test_undecodable_heading_stops_nothing_unless_it_equals_another(config, caplog) -> None:
    config.path.write_text("time;flow [m³/h];current;label\n" + lines(0, 10), encoding="latin-1")
    assert len(read(config)[0]["flow"]) == 10
    assert "`encoding`" in caplog.text
    config.path.write_text("time;flow [m³];flow [m²];label\n" + lines(0, 10), encoding="latin-1")
    with pytest.raises(DataError, match="`encoding`"):
        read(config)


@pytest.mark.parametrize("cell", ["20.5 °C", "20.5 m³/h", "20.5 m²", "180°", "3 µg", "0\u00a0019,5"])
def test_undecodable_readings_stop_with_the_setting(config, cell) -> None:
    config.path.write_text(HEADER + lines(0, 10, cell), encoding="latin-1")
    with pytest.raises(DataError, match="`encoding`"):
        read(config)
    assert len(read(replace(config, encoding="latin-1"))[0]["flow"]) == 10


def test_one_corrupt_reading_costs_only_itself(config) -> None:
    config.path.write_text(HEADER + lines(0, 10) + f"{START + 10};2\xff;2;\n", encoding="latin-1")
    assert len(read(config)[0]["flow"]) == 10


def test_undecodable_label_is_a_fault_or_an_error_but_never_dropped(config) -> None:
    config.path.write_text(HEADER + f"{START};1;2;normal.\n{START + 1};1;2;Störung\n", encoding="latin-1")
    assert [stretch.is_normal for stretch in read(config)[1][0]] == [True, False]
    with pytest.raises(DataError, match=r"the label 'St.rung' .*`encoding`"):
        read(config, ["normal", "Störung"])


def test_time_with_an_underscore_is_a_date(config) -> None:
    config.path.write_text(HEADER + "20260314_170000;1;2;\n20260314_170001;3;2;\n")
    assert read(config)[0]["flow"] == [(1_773_507_600, 1), (1_773_507_601, 3)]


@pytest.mark.parametrize("plain", [30, 150])
def test_commas_at_the_end_of_later_rows_cost_nothing(config, plain: int) -> None:
    rows = (f"{START + n},45,431{',' * (n >= plain)}\n" for n in range(200))
    config.path.write_text("time,flow,current\n" + "".join(rows))
    assert len(read(config)[0]["flow"]) == 200


@pytest.mark.parametrize("meanwhile", [lines(0, 20), lines(0, 40, "2.5")], ids=["shorter", "other"])
def test_log_that_is_rewritten_between_two_passes_is_read_again(config, monkeypatch, meanwhile: str) -> None:
    whole, survey = HEADER + lines(0, 40), layout.ColumnRoles.survey

    def interrupted(*arguments: Any) -> None:
        monkeypatch.setattr(layout.ColumnRoles, "survey", survey)
        survey(*arguments)
        config.path.write_text(HEADER + meanwhile)

    config.path.write_text(whole)
    monkeypatch.setattr(layout.ColumnRoles, "survey", interrupted)
    assert read(config) == read_afresh(config)
    config.path.write_text(whole + lines(40, 1))
    assert read(config) == read_afresh(config)


def test_word_for_a_gap_is_no_label_unless_it_names_a_class(config) -> None:
    labels = ("NA", "-", "leak", "LEAK", "null", "unknown")
    config.path.write_text(HEADER + "".join(f"{START + n};1;2;{label}\n" for n, label in enumerate(labels)))
    assert [stretch.label for stretch in read(config)[1][0]] == ["leak"]
    assert [stretch.label for stretch in read(config, ["leak", "unknown"])[1][0]] == ["leak", "unknown"]


def test_json_text_that_is_not_unicode_costs_nothing(config) -> None:
    records = ({"time": START + n, "tag": tag, "value": 1.5} for n in range(9) for tag in ("flow", "\ud800"))
    config.path.write_text("".join(json.dumps(record) + "\n" for record in records))
    assert len(read(config)[0]["flow"]) == len(read(config)[0]["flow"]) == 9


@pytest.mark.long_cases
@pytest.mark.parametrize(("separator", "cell"), [("\t", "1,019"), (";", "1.019"), (",", '"1,019"')])
def test_earlier_whole_numbers_count_when_a_log_passes_999(config, separator: str, cell: str) -> None:
    config = replace(config, sensors=SensorConfig(channels={"flow": ChannelSource(scale=1 / 128)}))
    config.path.write_text((HEADER + lines(0, 300, "98")).replace(";", separator))
    for number, value in enumerate(["987", cell, "986"], 300):
        read(config)
        append(config.path, lines(number, 1, value).replace(";", separator).encode())
    readings, _, skipped = resumed = read(config)
    assert resumed == read_afresh(config)
    expected = ([987, 986], {("flow", Cause.AMBIGUOUS): 1}) if cell == "1.019" else ([987, 1019, 986], {})
    assert ([128 * value for _, value in readings["flow"][300:]], skipped) == expected


def test_rows_below_a_header_of_other_quantities_are_not_taken_for_the_old_ones(config) -> None:
    config.path.write_text("time;flow;current\n" + f"{START};1;2\n" + "time;level;volts\n" + f"{START + 1};7;8\n")
    read(config)
    append(config.path, f"{START + 2};7;8\ntime;flow;current\n{START + 3};3;4\n".encode())
    readings, _, skipped = read(config)
    assert (readings["flow"], skipped.total()) == ([(START, 1), (START + 3, 3)], 2)


def test_channel_that_begins_with_text_shows_its_decimal_mark_later(config) -> None:
    config.path.write_text(HEADER + lines(0, 300, "starting") + lines(300, 1, "1,019") + lines(301, 1, "0,987"))
    assert [value for _, value in read(config)[0].get("flow", ())] == pytest.approx([1.019, 0.987])


@pytest.mark.long_cases
@pytest.mark.parametrize("value", ["1,019", "1,019.5", "21,5"])
def test_an_unquoted_comma_does_not_shift_a_row_into_its_empty_last_column(config: DataConfig, value: str) -> None:
    append(config.path, (HEADER + lines(0, 200)).replace(";", ",").encode())
    clean = read(config)
    append(config.path, lines(200, 1, value).replace(";", ",").encode())
    for readings, stretches, skipped in (read(config), read_afresh(config)):
        assert (readings, stretches) == clean[:2]
        assert skipped == {(ANY_CHANNEL, Cause.BAD_LINE): 1}
