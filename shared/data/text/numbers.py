"""Say what a cell of a table or a log holds: a number as people write it, or a gap."""

from __future__ import annotations

import array
import itertools
import json
import math
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable

MAX_NESTING_DEPTH: Final = 32
"""NumPy 1 has no array with more axes."""
_GAP_WORDS: Final = frozenset({
    "", "-", "--", "---", "\N{EN DASH}", "\N{EM DASH}", "?", ".", "na", "n/a", "n.a.", "#n/a", "#na", "#nv", "<na>",
    "nan", "-nan", "null", "\\n", "none", "undefined", "unavailable", "unknown",
})  # fmt: skip
_SWITCH_STATE_VALUES: Final = {"on": 1.0, "off": 0.0, "true": 1.0, "false": 0.0}
_QUANTITY_PATTERN: Final = re.compile(
    r"\s*+([+-]?(?:\d{1,3}(?:[ ']\d{3})++(?!\d)|(?=[.,]?\d))[\d.,]*+(?:[eE][+-]?\d+)?+)"
    r"\s*+((?:[^\W\d_]|[%°℃])\D{0,12}?)?\s*"
)
_ASCII_SIGNS: Final = str.maketrans("\u2212\u00a0\u2009\u202f\u2019", "-   '")
_GROUPED_DIGITS_PATTERNS: Final = {
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(,\d{3})+(\.\d+)?"),
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d+)?"),
}
_OTHER_MARK: Final = {".": ",", ",": "."}
_EITHER_MARK: Final = "?"
_HUNDREDS_PATTERN: Final = re.compile(r"^ *[+-]?[1-9]\d\d(?![\d.,])", re.MULTILINE)
_GARBLED_SPACE_PATTERN: Final = re.compile(rf"\d{UNDECODABLE}\d{{3}}(?!\d)")
"""Matches a no-break space between thousands in another encoding, unlike most bytes that are only corrupt."""
_MAX_MARKS_PER_STRAY_MARK: Final = 10
_JSON_STRING: Final = r'"(?:\\.|[^"\\])*+"?'
_BRACKET_STEPS: Final = bytes.maketrans(b"[{]}", b"\1\1\xff\xff"), bytes(set(range(256)) - set(b"[{]}"))


class DoubtError(ValueError):
    """A cell has several meanings. The message names the cell, and the setting that settles it."""


def is_gap(cell: str) -> bool:
    """Return whether a cell says that there is no value."""
    return name_key(cell) in _GAP_WORDS


def has_two_meanings(cell: str) -> bool:
    """Return whether a cell's value depends on the decimal mark, as that of ``1,019`` does."""
    return _decimal_mark(_split(cell)[0]) == _EITHER_MARK


def parse_quantity(cell: str, decimal: str) -> tuple[float, str]:
    """Return the number and the unit of a cell such as ``1.234,5 W`` or ``on``. A gap is NaN.

    ``decimal`` is the column's decimal mark, or empty. It matters only for a form such as ``1,019``.

    Raises:
        DoubtError: the cell has such a form and the mark is unknown, or the cell has another encoding.
        ValueError: the cell is not a number.
    """
    if plain := parse_plain([cell], decimal):
        return plain[0], ""
    if is_gap(cell):
        return math.nan, ""
    if (state := _SWITCH_STATE_VALUES.get(name_key(cell))) is not None:
        return state, ""
    if UNDECODABLE in cell:
        # After a number, such a byte may be a part of the unit, or a no-break space.
        digits, _ = _split(cell.partition(UNDECODABLE)[0])
        raise (DoubtError if digits else ValueError)(explain_undecodable(cell))
    digits, unit = _split(cell)
    mark = _decimal_mark(digits)
    if mark == _EITHER_MARK and not decimal:
        raise DoubtError(
            f"{cell.strip()[:40]!r} may have a thousands separator or a decimal mark, and the file's commas and points "
            'do not settle which. Set `decimal` to the decimal mark, "." or "," (--decimal on the command line)'
        )
    mark = decimal if mark == _EITHER_MARK else mark
    if mark and _GROUPED_DIGITS_PATTERNS[_OTHER_MARK[mark]].fullmatch(digits):
        digits = digits.replace(_OTHER_MARK[mark], "")
    with suppress(ValueError):
        return float(digits.replace(",", ".")), unit
    raise ValueError(f"{cell[:40]!r} is not a number")


def parse_number(cell: str, decimal: str) -> float:
    """Like `parse_quantity`, for a cell that must not have a unit."""
    if UNDECODABLE in cell and not _GARBLED_SPACE_PATTERN.search(cell):
        raise ValueError(explain_undecodable(cell))
    value, unit = parse_quantity(cell, decimal)
    if unit:
        raise ValueError(f"{cell[:40]!r} is not a number")
    return value


def to_float(text: str) -> float:
    """Like `float`, but accept a typographic minus, and reject underscores, as in ``20260314_170000``."""
    if "_" in text:
        raise ValueError(f"{text[:40]!r} is not a number")
    return float(text.replace("\N{MINUS SIGN}", "-"))


def parse_plain(cells: Sequence[Any], decimal: str) -> list[float] | None:
    """Return what `parse_number` would for each cell, but quickly; None unless all are texts of plain numbers."""
    try:
        text = "".join(cells)
        if "_" in text or (decimal != "." and "." in text):
            return None
        return list(map(float, [cell.replace(",", ".") for cell in cells] if decimal == "," else cells))
    except (TypeError, ValueError):
        return None


def _split(cell: str) -> tuple[str, str]:
    """Return a quantity's digits without spaces between them, and its unit. Both are empty for other text."""
    match = _QUANTITY_PATTERN.fullmatch(cell.translate(_ASCII_SIGNS))
    return (match[1].replace(" ", "").replace("'", ""), match[2] or "") if match else ("", "")


def _decimal_mark(digits: str) -> str:
    """Return the decimal mark that a number shows, `_EITHER_MARK`, or an empty string."""
    for separator, pattern in _GROUPED_DIGITS_PATTERNS.items():
        if match := pattern.fullmatch(digits):
            return _OTHER_MARK[separator] if match[2] or digits.count(separator) > 1 else _EITHER_MARK
    marks = re.findall("[.,]", digits)
    return str(marks[0]) if len(marks) == 1 else ""


class DecimalMarks:
    """Finds each column's decimal mark from the numbers of a file.

    Args:
        setting: the user's ``decimal``, which overrides what the file shows.
        separator: the file's cell separator, if it has one.

    Attributes:
        signs: for each column, the number of points and commas, and which telling forms it has.
        has_skipped: whether `skips` has returned True.
    """

    def __init__(self, setting: str, separator: str = "") -> None:
        self._setting = setting
        self._separator = separator
        self.signs: dict[str, Counter[str]] = {}
        self.has_skipped = False
        self._totals: Counter[str] = Counter()

    def observe(self, column: str, cells: Sequence[Any]) -> None:
        """Learn from more cells of a column."""
        texts = [cell for cell in cells if isinstance(cell, str)]
        text = "\n".join(texts)
        signs = self.signs.setdefault(column, Counter())
        self._totals.clear()
        marks = [mark for mark in _OTHER_MARK if mark in text]
        signs.update({mark: text.count(mark) for mark in marks})
        if not signs["hundreds"] and _HUNDREDS_PATTERN.search(text):
            signs["hundreds"] = 1
        for cell in texts if marks else ():
            if len(marks) == 1 and signs[f"decimal{marks[0]}"]:
                return
            digits, _ = _split(cell)
            if (mark := _decimal_mark(digits)) in _OTHER_MARK:
                signs[f"grouped{mark}" if _OTHER_MARK[mark] in digits else f"decimal{mark}"] = 1

    def skips(self, block: str) -> bool:
        """Return whether these lines of a table need no `observe`, because no number up to their end is doubtful."""
        if self._setting:
            return True
        if self._separator == ",":
            is_plain = '"' not in block or not re.search(r'"[^",\n]*\d,\d', block)
        else:
            is_plain = "," not in block and ("." not in block or self._file_weights()["."] > 0)
        is_skipped = is_plain and not self._has_doubt()
        self.has_skipped |= is_skipped
        return is_skipped

    def needs_skipped_lines(self) -> bool:
        """Return whether a new survey must observe all lines. A skipped 987 decides what a later 1,019 means."""
        return self.has_skipped and self._has_doubt()

    def _has_doubt(self) -> bool:
        marks = "," if self._separator == "," or self._file_weights()["."] else ",."
        return any(signs[mark] for signs in self.signs.values() for mark in marks)

    def of(self, column: str) -> str:
        """Return a column's decimal mark; empty if the file does not settle it."""
        if self._setting:
            return self._setting
        signs = self.signs.get(column, Counter())
        own = _weights(signs)
        for weights in (own, self._file_weights()):
            # A few stray cells must not turn all others into thousands.
            marks = [
                mark
                for mark, other in _OTHER_MARK.items()
                if weights[mark] and _MAX_MARKS_PER_STRAY_MARK * weights[mark] >= signs[other]
            ]
            if marks:
                is_mixed = len(marks) > 1 or (marks == [","] and signs[","] and signs["."] and not signs["grouped,"])
                return "" if is_mixed else marks[0]
        if signs[","] * _MAX_MARKS_PER_STRAY_MARK > signs["."]:
            # Programs write semicolons because the comma is taken.
            if self._separator == ";":
                return ","
            # If the comma in 1,019 were a decimal mark, 987 would be written 987,000.
            return "." if self._file_weights()["thousands"] else ""
        # Semicolons are usual where a point separates thousands, so there 1.019 is as doubtful as 1,019.
        if signs["."] and self._separator == ";":
            return ""
        return "" if signs["."] and signs["hundreds"] and self._separator not in (",", "") else "."

    def _file_weights(self) -> Counter[str]:
        if not self._totals:
            for signs in self.signs.values():
                self._totals.update(_weights(signs), thousands=int(bool(signs["hundreds"] and signs[","])))
        return self._totals


def _weights(signs: Counter[str]) -> Counter[str]:
    """Return how strongly a column shows each decimal mark."""
    weights: Counter[str] = Counter()
    for mark, other in _OTHER_MARK.items():
        weights[mark] = signs[mark] * signs[f"decimal{mark}"] + signs[other] * signs[f"grouped{mark}"]
    return weights


def parse_json(text: str) -> Any:
    """Return a JSON document. It may have a bare ``nan`` or ``inf``, as C and Python print them.

    Raises:
        ValueError: the text is not JSON, or is nested too deeply.
    """
    if text.count("[") + text.count("{") > MAX_NESTING_DEPTH:
        steps = re.sub(_JSON_STRING, "", text).encode(errors="replace").translate(*_BRACKET_STEPS)
        if max(itertools.accumulate(array.array("b", steps)), default=0) > MAX_NESTING_DEPTH:
            raise ValueError(f"lists and objects are nested more than {MAX_NESTING_DEPTH} levels deep")
    with suppress(ValueError):
        return json.loads(text)
    return json.loads(re.sub(rf"({_JSON_STRING})|-?\b(?i:nan|inf)\b", lambda match: match[1] or "NaN", text))
