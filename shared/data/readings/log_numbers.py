"""Parse numbers as exports write them: with decimal commas, thousands separators or units."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from fleetfed.shared.data.readings.payloads import Cause, SkippedError

_QUANTITY_PATTERN: Final = re.compile(r"\s*([+-]?\d[\d.,]*+(?:[eE][+-]?\d+)?+)\s*((?:[^\W\d]|[%°℃])\D{0,12}?)?\s*")
_GROUPED_DIGITS_PATTERNS: Final = {
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d+)?"),
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d+)?"),
}
_PREFIXED_UNIT_PATTERN: Final = re.compile(r"([µμmhkMG]?)(W|Wh|V|VA|var|A|Ah|Hz|Pa|bar|J|N|Ω|g|m|s|L|B)")
_SI_PREFIX_FACTORS: Final = {"µ": 1e-6, "μ": 1e-6, "m": 1e-3, "": 1.0, "h": 1e2, "k": 1e3, "M": 1e6, "G": 1e9}


def find_thousands_separator(cells: Iterable[Any]) -> str:
    """Return the thousands separator that the cells' decimal mark implies, or an empty string."""
    numbers = [match[1] for cell in cells if isinstance(cell, str) and (match := _QUANTITY_PATTERN.fullmatch(cell))]
    has_decimal = {
        mark: any(number.count(mark) == 1 and not grouped.fullmatch(number) for number in numbers)
        for mark, grouped in _GROUPED_DIGITS_PATTERNS.items()
    }
    if has_decimal["."] == has_decimal[","]:
        return ""
    return "," if has_decimal["."] else "."


def find_grouping(columns: Iterable[list[Any]]) -> str:
    """Return the thousands separator of a file without any clear decimal mark, or an empty string.

    In a column with both 999 and 1,002, the comma groups digits. If it were a decimal mark, 999 would be written
    999,000.
    """
    for cells in columns:
        numbers = [match[1] for cell in cells if isinstance(cell, str) and (match := _QUANTITY_PATTERN.fullmatch(cell))]
        marked = [number for number in numbers if not number.lstrip("+-").isdecimal()]
        has_hundreds = any(re.fullmatch(r"[+-]?\d{3}", number) for number in numbers)
        for mark, grouped in _GROUPED_DIGITS_PATTERNS.items():
            if has_hundreds and marked and all(map(grouped.fullmatch, marked)):
                return mark
    return ""


def parse_quantity(cell: str, thousands: str) -> tuple[float, str] | None:
    """Return the number and the unit of a cell such as ``1.234,5 W``, or None if it has another form."""
    match = _QUANTITY_PATTERN.fullmatch(cell)
    if match is None:
        return None
    digits, unit = match.groups("")
    if thousands and _GROUPED_DIGITS_PATTERNS[thousands].fullmatch(digits):
        digits = digits.replace(thousands, "")
    try:
        return float(digits.replace(",", ".")), unit
    except ValueError:
        return None


def is_convertible(unit: str, target_unit: str) -> bool:
    """Return whether two units differ at most in their SI prefixes."""
    source = _PREFIXED_UNIT_PATTERN.fullmatch(unit)
    target = _PREFIXED_UNIT_PATTERN.fullmatch(target_unit)
    return source[2] == target[2] if source and target else unit == target_unit


def convert(value: float, unit: str, target_unit: str) -> float:
    """Convert a value to another SI prefix. Grafana writes ``900 W`` and ``1.2 kW`` in one column.

    Raises:
        SkippedError: the units differ in more than their prefixes.
    """
    if unit == target_unit:
        return value
    source = _PREFIXED_UNIT_PATTERN.fullmatch(unit)
    target = _PREFIXED_UNIT_PATTERN.fullmatch(target_unit)
    if not (source and target and source[2] == target[2]):
        raise SkippedError(Cause.AMBIGUOUS)
    return value * _SI_PREFIX_FACTORS[source[1]] / _SI_PREFIX_FACTORS[target[1]]
