"""Parse the times of a log, which may have local dates. A time without an offset counts as UTC."""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.payloads import Cause, SkippedError
from fleetfed.shared.data.text.numbers import DoubtError
from fleetfed.shared.model.arrays import Array

TIME_OF_DAY_PATTERN: Final = re.compile(
    r"(\d\d?):(\d\d?)(?::(\d\d?(?:[.,]\d+)?))?\s*([AP]M)?\s*(?:Z|UTC|GMT)?(?:([+-])(\d\d):?(\d\d)?)?(?: ([A-Z]{2,5}))?",
    re.IGNORECASE,
)
_DATE_AND_TIME_PATTERN: Final = re.compile(r"(.+?)(?:[ T,_]+(\d\d?:.*|(?<=[./-]\d\d )\d\d|(?<=\d{4} )\d\d))?")
_ISO_TIMES_PATTERN: Final = re.compile(r"(?:[12]\d{3}-\d\d-\d\d[ T]\d\d:\d\d(?::\d\d(?:\.\d{1,6})?)?\n)*+", re.ASCII)
_LOCAL_DATE_PATTERN: Final = re.compile(r"\s*(\d\d?([/ .-])\d\d?\2(\d{4}|\d\d))(?![\d:])")
_NUMBER_PATTERN: Final = re.compile(r"\+?\d+([.,]\d*)?([eE][+-]?\d+)?")
_DATE_FORMATS: Final = ("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%Y%m%d", "%d-%b-%Y", "%d-%b-%y", "%d %b %Y", "%b %d, %Y")
_FORMATS_BY_DIGITS: Final = {8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S", 17: "%Y%m%d%H%M%S%f"}
_UNIT_SECONDS: Final = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9, "min": 60.0, "h": 3600.0, "d": 86_400.0}
_UNIT_HEADING_PATTERN: Final = re.compile(
    r"(?<![^\W_])(?:(?P<s>s|sec|seconds)|(?P<ms>ms|msec|millis|milliseconds)|(?P<us>[uμ]s|micros|microseconds)"
    r"|(?P<ns>ns|nanoseconds)|(?P<min>min|minutes)|(?P<h>h|hours)|(?P<d>d|days))[\])]?$"
)
_SPREADSHEET_FORMAT: Final = "spreadsheet"
_SPREADSHEET_DAY_OF_1970: Final = 25_569
_MIN_UNIX_SECONDS: Final = 1e9
_MAX_UNIX_SECONDS: Final = 4.2e9
"""These are the years 2001 and 2103."""
_MAX_START_NEAR_ZERO: Final = 1000
_UTC_ZONES: Final = dict.fromkeys(("UTC", "GMT", "UHR", "HRS"), 0)
"""The last two are words for the clock, so such a time has no offset."""


def parse_time(cell: Any, time_format: str = "", zones: Mapping[str, int] = _UTC_ZONES) -> float:
    """Return Unix seconds.

    Args:
        cell: the time as it is written.
        time_format: a format of `strptime`, which may describe only the date; the unit of a number; or ``spreadsheet``.
        zones: the offsets of abbreviated time zones.

    Raises:
        SkippedError: the cell is not a time.
        DoubtError: the order within its date, or its zone, is unknown.
    """
    text = str(cell).strip()
    try:
        if "%" not in time_format:
            if _NUMBER_PATTERN.fullmatch(text):
                return _parse_number(text, time_format)
            with suppress(SkippedError):
                return payloads.time_of(text, "", assume_utc=True)
            time_format = ""
        if "%Z" in time_format and (zone := re.search(r"\b(?![AP]M\b)[A-Z]{2,5}\b", text)):
            offset = 0 if "%z" in time_format else _zone_offset(zone[0], text, zones)
            return parse_time(text, time_format.replace("%Z", zone[0]), zones) - offset
        if "%H" in time_format or "%I" in time_format:
            return _strptime(text, time_format)
        if parts := _DATE_AND_TIME_PATTERN.fullmatch(text):
            clock = parts[2] or "0"
            return _seconds_of_day(clock if ":" in clock else f"{clock}:00", zones) + _midnight(parts[1], time_format)
    except DoubtError:
        raise
    except (ValueError, re.error):
        pass
    raise SkippedError(Cause.BAD_TIME)


def parse_iso_times(cells: Sequence[Any], time_format: str) -> Array | None:
    """Return what `parse_time` would for each cell, but quickly; None unless all are ISO 8601 in UTC."""
    with suppress(TypeError, ValueError):
        text = re.sub(r"(?:Z|\+00:00)\n", "\n", "\n".join([*cells, ""]))
        if not time_format and text.count("\n") == len(cells) and _ISO_TIMES_PATTERN.fullmatch(text):
            seconds: Array = np.array(text.split("\n")[:-1], "datetime64[us]").astype(np.int64) / 1e6
            if seconds.min() >= 0 and seconds.max() < _MAX_UNIX_SECONDS:
                return seconds
    return None


def is_date(cell: Any) -> bool:
    """Return whether a cell is a written date, with or without a time of day. A number is not."""
    if not isinstance(cell, str) or re.fullmatch(r"\s*[+-]?\d*[.,]?\d*([eE][+-]?\d+)?\s*", cell):
        return False
    try:
        parse_time(cell)
    except DoubtError:
        pass
    except SkippedError:
        return bool(local_date(cell))
    return True


def local_date(cell: Any) -> str:
    """Return the date with which a cell begins, if its parts may have several orders, as in 03/04/30."""
    match = _LOCAL_DATE_PATTERN.match(cell) if isinstance(cell, str) else None
    return match[1] if match and (match[2] != "." or len(match[3]) == 2) else ""


def date_format(dates: Iterable[str]) -> str:
    """Return the only format that fits these distinct results of `local_date`, or an empty string."""
    meanings = list(filter(None, map(_meanings, dates)))
    formats = set.intersection(*map(set, meanings)) if meanings else set()
    # If the year and the day change places, each day becomes a year.
    spans = {name: sum(abs(a[name] - b[name]) for a, b in itertools.pairwise(meanings)) for name in formats}
    for year_first in [name for name in formats if name.startswith("%y")]:
        span = spans.pop(year_first)
        shortest = min(spans.values(), default=np.inf)
        if 2 * span < shortest:
            return year_first
        if span > 2 * shortest:
            formats.remove(year_first)
    return formats.pop() if len(formats) == 1 else ""


def number_format(heading: str, cells: Sequence[Any]) -> str:
    """Return the format of a column's first times if they are numbers, but not Unix times; else an empty string.

    Raises:
        DoubtError: neither the numbers nor the heading show what they count.
    """
    texts = [text for cell in cells if cell is not None and (text := str(cell).strip())]
    digits = [text for text in texts if _NUMBER_PATTERN.fullmatch(text)]
    if 2 * len(digits) <= len(texts):
        return ""
    usual = sorted(digits, key=len)[len(digits) // 2]
    spelled = _FORMATS_BY_DIGITS.get(len(usual), "")
    if spelled and _mostly_spell(digits, spelled):
        return spelled
    numbers = [float(text.replace(",", ".")) for text in digits]
    # From 2021 on, a date with a short year is a Unix time after 2036.
    may_have_short_year = len(usual) == 10 and usual >= "21" and _mostly_spell(digits, "%y%m%d%H%M")
    if 2 * sum(map(_is_unix_time, numbers)) > len(numbers) and not may_have_short_year:
        return ""
    unit = _UNIT_HEADING_PATTERN.search(heading.casefold())
    if unit and unit.lastgroup:
        return unit.lastgroup
    if min(numbers) <= max(_MAX_START_NEAR_ZERO, min(max(numbers) - min(numbers), 10 * _MAX_START_NEAR_ZERO)):
        return "s"
    units = ", ".join(_UNIT_SECONDS)
    choices = f'"{_SPREADSHEET_FORMAT}" for its days, a unit ({units}), or a format such as "%y%m%d%H%M"'
    raise _format_doubt(f"the time {usual!r} is not a date, a Unix time after 2001, or a count from zero", choices)


def _mostly_spell(digits: list[str], time_format: str) -> bool:
    """Return whether nearly all of these numbers are dates of our time in a format without separators."""
    count = 0
    for text in digits:
        with suppress(ValueError):
            moment = datetime.fromtimestamp(_strptime(text, time_format), UTC)
            count += 1990 <= moment.year < 2100 and f"{moment:{time_format}}".startswith(text)
    return count >= 0.9 * len(digits)


def _is_unix_time(number: float) -> bool:
    return any(_MIN_UNIX_SECONDS <= number / unit < _MAX_UNIX_SECONDS for unit in (1, 1e3, 1e6, 1e9))


def _parse_number(text: str, unit: str) -> float:
    number = float(text.replace(",", "."))
    if unit == _SPREADSHEET_FORMAT:
        number = round((number - _SPREADSHEET_DAY_OF_1970) * _UNIT_SECONDS["d"], 3)
    elif unit in _UNIT_SECONDS:
        # A logger that counts seconds may switch to Unix time in any unit once its clock is set.
        number *= _UNIT_SECONDS[unit]
    elif unit or not _is_unix_time(number):
        return _strptime(text, _FORMATS_BY_DIGITS[14] if len(text) == 14 and not unit else "")
    return payloads.time_of(number, "")


def _format_doubt(problem: str, choices: str) -> DoubtError:
    return DoubtError(
        f"{problem}. Pass --time-format {choices}, or set `time_format` for each of data.sensors.channels"
    )


def _strptime(text: str, time_format: str) -> float:
    moment = datetime.strptime(text, time_format)  # noqa: DTZ007
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def _meanings(date: str) -> dict[str, float]:
    """Return the date's midnight in each format that fits it."""
    formats: Sequence[str] = _DATE_FORMATS
    if match := _LOCAL_DATE_PATTERN.fullmatch(date):
        year = "%Y" if len(match[3]) == 4 else "%y"
        orders = [("%d", "%m", year)] + [("%m", "%d", year)] * (match[2] != ".") + [("%y", "%m", "%d")]
        formats = [match[2].join(order) for order in orders]
    meanings = {}
    for candidate in formats:
        with suppress(ValueError):
            meanings[candidate] = _strptime(date, candidate)
    return meanings


@functools.lru_cache(maxsize=64)
def _midnight(date: str, known_format: str) -> float:
    if known_format:
        return _strptime(date, known_format)
    meanings = _meanings(date)
    if not meanings:
        raise ValueError(date)
    # Dotted dates begin with the day, unless the file shows otherwise.
    if len(set(meanings.values())) > 1 and "." not in date:
        starts = " or the ".join({"d": "day", "m": "month", "y": "year"}[name[1]] for name in meanings)
        raise _format_doubt(f"the date {date!r} may begin with the {starts}", " or ".join(map('"{}"'.format, meanings)))
    return next(iter(meanings.values()))


def _zone_offset(zone: str, text: str, zones: Mapping[str, int]) -> int:
    offset = zones.get(zone.upper(), _UTC_ZONES.get(zone.upper()))
    if offset is None:
        raise DoubtError(
            f"{text[:40]!r} abbreviates a time zone, and such abbreviations have several meanings. Give its offset "
            f'from UTC in hours and minutes, as zones = ["{zone}=+HH:MM"] or with -HH:MM (--zone on the command line)'
        )
    return offset


def _seconds_of_day(clock: str, zones: Mapping[str, int]) -> float:
    match = TIME_OF_DAY_PATTERN.fullmatch(clock)
    if match is None:
        raise ValueError(clock)
    hours, minutes, seconds, meridiem, sign, offset_hours, offset_minutes, zone = match.groups("0")
    hour = int(hours)
    minute = int(minutes)
    second = float(seconds.replace(",", "."))
    if hour > 24 or minute > 59 or second >= 61:
        raise ValueError(clock)
    if match[4]:
        hour = hour % 12 + (12 if meridiem.upper() == "PM" else 0)
    offset = 3600 * int(offset_hours) + 60 * int(offset_minutes)
    if match[8] and not match[5]:
        offset = _zone_offset(zone, clock, zones)
    return 3600 * hour + 60 * minute + second + (offset if sign == "-" else -offset)
