"""Numbers as people write them, and what a file shows about its decimal mark."""

from __future__ import annotations

import math

import pytest

from fleetfed.shared.data.text.numbers import DecimalMarks, DoubtError, parse_json, parse_number, parse_quantity


@pytest.mark.parametrize("decimal", ["", ".", ","])
@pytest.mark.parametrize(
    ("cell", "value"),
    [
        ("1.5", 1.5),
        ("1,5", 1.5),
        ("0,125", 0.125),
        ("1,234.5", 1234.5),
        ("1.234,5", 1234.5),
        ("1.234.567", 1_234_567),
        ("1\N{NO-BREAK SPACE}019,4", 1019.4),
        ("1'019.4", 1019.4),
        ("\N{MINUS SIGN}3.5", -3.5),
        (" 1,5E+03 ", 1500),
        ("ON", 1),
    ],
)
def test_number_with_one_meaning_needs_no_mark(cell: str, value: float, decimal: str) -> None:
    assert parse_number(cell, decimal) == value


@pytest.mark.parametrize("cell", ["1_000", "12 34", "14.03.2030", "1,23,4", "17:00", "5 kW", "0x10", "e5"])
def test_other_text_is_not_a_number(cell: str) -> None:
    with pytest.raises(ValueError, match="is not a number"):
        parse_number(cell, ".")


def test_gaps_and_units() -> None:
    assert all(math.isnan(parse_number(cell, ",")) for cell in ("", " NA", "#N/A", "null", "-", "unavailable"))
    assert parse_quantity("1.019 °C", ",") == (1019, "°C")
    with pytest.raises(DoubtError, match="windows-1252"):
        parse_quantity("1\ufffd019", ",")


@pytest.mark.parametrize(("cell", "stops"), [("1\ufffd019", True), ("12\ufffd", False), ("1\ufffd5", False)])
def test_undecodable_cell_stops_a_table_only_if_it_may_group_thousands(cell, stops) -> None:
    with pytest.raises(ValueError, match="`encoding`") as raised:
        parse_number(cell, ".")
    assert isinstance(raised.value, DoubtError) == stops


@pytest.mark.parametrize(
    ("column", "other", "mark"),
    [
        (["1,019", "987"], [], ","),
        (["1,019"], ["20.5"], "."),
        (["1,019"], ["20,5"], ","),
        (["1,019", "0,987"], ["20.5"], ","),
        (["1.019"], ["20,5"], ","),
        (["1.019", "987,5", "1.020,5"], [], ","),
        (["1.019", "2.500"], ["987"], ""),
        (["1.019", "2.500"], ["0.5"], "."),
        (["1.019", "1234.567"], [], "."),
        (["1.019"], ["1,019", "987"], ""),
        (["12.345"] * 50 + ["1,5"], [], ""),
        (["12.345"] * 50, ["1,5"], ""),
        (["1,019", "2,500"], ["20"], ","),
        (["1,019", "1,5", "2.5"], [], ""),
        (["1.019", "987"], [], ""),
    ],
)
def test_file_settles_a_mark_or_leaves_it_to_the_setting(column: list[str], other: list[str], mark: str) -> None:
    for setting in ("", ","):
        marks = DecimalMarks(setting, ";")
        marks.observe("column", column)
        marks.observe("other", other)
        assert marks.of("column") == (setting or mark)


def test_json_may_have_a_bare_nan_and_is_limited_in_depth() -> None:
    document = parse_json('{"a": nan, "b": 2, "c": "nan [", "d": -inf}')
    assert (math.isnan(document["a"]), document["b"], document["c"]) == (True, 2, "nan [")
    assert len(parse_json(f'[{"[1]," * 100} "{"[" * 100}"]')) == 101
    with pytest.raises(ValueError, match="32 levels"):
        parse_json("[" * 33 + "]" * 33)
