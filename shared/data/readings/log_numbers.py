"""Parse numbers as exports write them: with decimal commas, thousands separators or units."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from fleetfed.shared.data.readings.payloads import Cause, SkippedError

_QUANTITY: Final = re.compile(r"\s*([+-]?\d[\d.,]*+(?:[eE][+-]?\d+)?+)\s*((?:[^\W\d]|[%°℃])\D{0,12}?)?\s*")
_GROUPED: Final = {
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d+)?"),
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d+)?"),
}
_PREFIXED: Final = re.compile(r"([µμmhkMG]?)(W|Wh|V|VA|var|A|Ah|Hz|Pa|bar|J|N|Ω|g|m|s|L|B)")
_FACTORS: Final = {"µ": 1e-6, "μ": 1e-6, "m": 1e-3, "": 1.0, "h": 1e2, "k": 1e3, "M": 1e6, "G": 1e9}


def find_thousands_separator(cells: Iterable[Any]) -> str:
    """Return the separator that some cells of a file indicate, or an empty string."""
    numbers = [found[1] for cell in cells if isinstance(cell, str) and (found := _QUANTITY.fullmatch(cell))]
    has_decimal = {
        mark: any(each.count(mark) == 1 and not grouped.fullmatch(each) for each in numbers)
        for mark, grouped in _GROUPED.items()
    }
    if has_decimal["."] == has_decimal[","]:
        return ""
    return "," if has_decimal["."] else "."


def find_grouping(columns: Iterable[list[Any]]) -> str:
    """Return the thousands separator of a file without any clear decimal mark, or an empty string.

    In a column with both 999 and 1,002, the comma groups digits. With three decimals, the first would be 999,000.
    """
    for cells in columns:
        numbers = [found[1] for cell in cells if isinstance(cell, str) and (found := _QUANTITY.fullmatch(cell))]
        marked = [each for each in numbers if not each.lstrip("+-").isdecimal()]
        has_hundreds = any(re.fullmatch(r"[+-]?\d{3}", each) for each in numbers)
        for mark, grouped in _GROUPED.items():
            if has_hundreds and marked and all(map(grouped.fullmatch, marked)):
                return mark
    return ""


def parse_quantity(cell: str, thousands: str) -> tuple[float, str] | None:
    """Return the number and the unit of a cell such as ``1.234,5 W``, or None if it has another form."""
    found = _QUANTITY.fullmatch(cell)
    if found is None:
        return None
    digits, unit = found.groups("")
    if thousands and _GROUPED[thousands].fullmatch(digits):
        digits = digits.replace(thousands, "")
    try:
        return float(digits.replace(",", ".")), unit
    except ValueError:
        return None


def is_convertible(unit: str, wanted: str) -> bool:
    """Return whether two units differ at most in their SI prefixes."""
    source = _PREFIXED.fullmatch(unit)
    target = _PREFIXED.fullmatch(wanted)
    return source[2] == target[2] if source and target else unit == wanted


def convert(value: float, unit: str, wanted: str) -> float:
    """Return a value with another SI prefix. Grafana writes ``900 W`` and ``1.2 kW`` in one column.

    Raises:
        SkippedError: the units differ in more than that.
    """
    if unit == wanted:
        return value
    source = _PREFIXED.fullmatch(unit)
    target = _PREFIXED.fullmatch(wanted)
    if not (source and target and source[2] == target[2]):
        raise SkippedError(Cause.AMBIGUOUS)
    return value * _FACTORS[source[1]] / _FACTORS[target[1]]
