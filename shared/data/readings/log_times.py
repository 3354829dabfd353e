"""Parse the times of a log, which may have local dates. A time without an offset counts as UTC."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.payloads import Cause, SkippedError

TIME_OF_DAY_PATTERN: Final = re.compile(
    r"(\d\d?):(\d\d?)(?::(\d\d?(?:[.,]\d+)?))?\s*([AP]M)?\s*(?:Z|UTC|GMT)?(?:([+-])(\d\d):?(\d\d)?)?(?: [A-Z]{3,4})?",
    re.IGNORECASE,
)
_DATE_AND_TIME_PATTERN: Final = re.compile(r"(.+?)(?:[ T,_]+(\d\d?:.*|(?<=[./-]\d\d )\d\d|(?<=\d{4} )\d\d))?")
_AMBIGUOUS_DATE_PATTERN: Final = re.compile(r"\s*(\d\d?)([/ -])(\d\d?)\2(\d{4}|\d\d)(?!\d)")
_DATE_FORMATS: Final = (
    *("%d.%m.%Y", "%d.%m.%y", "%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%Y%m%d"),
    *("%d-%b-%Y", "%d-%b-%y", "%d %b %Y", "%b %d, %Y"),
)
_SHORT_DOTTED_DATE_PATTERN: Final = re.compile(r"\s*(\d\d\.\d\d\.\d\d)\b")
YEAR_FIRST_FORMAT: Final = "%y.%m.%d"
_MONTHS_PER_YEAR: Final = 12


def time_cell(record: dict[str, Any], column: str) -> Any:
    """Return a record's time as it is written, or None. ``Date+Time`` joins two columns."""
    if column in record:
        return record[column]
    try:
        return " ".join(str(payloads.pick(record, part)).strip() for part in column.split("+"))
    except SkippedError:
        return None


def parse_time(cell: Any, time_format: str = "") -> float:
    """Return Unix seconds. The format is that of `strptime`, and may describe only the date.

    Raises:
        SkippedError: the cell is not a time, or the order of its day and month is unknown.
    """
    text = str(cell).strip()
    # As Unix time, 20300314170000 would be in the year 2613.
    if not time_format and len(text) == len("20300314170000") and text.isdecimal():
        time_format = "%Y%m%d%H%M%S"
    if not time_format:
        try:
            return payloads.time_of(text, "", assume_utc=True)
        except SkippedError:
            pass
    try:
        if "%H" in time_format or "%I" in time_format:
            return _strptime(text, time_format)
        if parts := _DATE_AND_TIME_PATTERN.fullmatch(text):
            clock = parts[2] or "0"
            return _midnight(parts[1], time_format) + _seconds_of_day(clock if ":" in clock else f"{clock}:00")
    except (ValueError, re.error):
        pass
    raise SkippedError(Cause.BAD_TIME)


def is_date(cell: Any) -> bool:
    """Return whether a cell is a written date, with or without a time of day. A number is not."""
    if not isinstance(cell, str) or re.fullmatch(r"\s*[+-]?\d*[.,]?\d*([eE][+-]?\d+)?\s*", cell):
        return False
    try:
        parse_time(cell)
    except SkippedError:
        return is_ambiguous_date(cell)
    return True


def is_ambiguous_date(cell: Any) -> bool:
    """Return whether a date has a form such as 03/04/2030, which may begin with the day or the month."""
    return isinstance(cell, str) and _AMBIGUOUS_DATE_PATTERN.match(cell) is not None


def fitting_formats(cells: Iterable[Any]) -> set[str]:
    """Return the formats of dates such as 03/04/2030, judging by those whose day is above 12."""
    formats = set()
    for cell in cells:
        if match := _AMBIGUOUS_DATE_PATTERN.match(str(cell)):
            first, mark, second, year = match.groups()
            # 30-04-03 may also begin with the year.
            if mark != "/" and len(year) == 2:
                continue
            year_format = "%Y" if len(year) == 4 else "%y"
            if int(first) > _MONTHS_PER_YEAR >= int(second):
                formats.add(mark.join(("%d", "%m", year_format)))
            elif int(second) > _MONTHS_PER_YEAR >= int(first):
                formats.add(mark.join(("%m", "%d", year_format)))
    return formats


def symmetric_format(cells: Iterable[Any]) -> str:
    """Return a format if the order does not matter, because every date is like 11/11/2030; else an empty string."""
    date_format = ""
    for cell in cells:
        if match := _AMBIGUOUS_DATE_PATTERN.match(str(cell)):
            first, mark, second, year = match.groups()
            if int(first) != int(second) or (mark != "/" and len(year) == 2):
                return ""
            date_format = mark.join(("%d", "%m", "%Y" if len(year) == 4 else "%y"))
    return date_format


def begins_with_year(cells: Iterable[Any]) -> bool:
    """Return whether dates such as 21.04.08 begin with the year: the first two are then under 28 days apart."""
    first = ""
    for cell in filter(None, cells):
        match = _SHORT_DOTTED_DATE_PATTERN.match(str(cell))
        if match is None:
            return False
        first = first or match[1]
        if match[1] != first:
            try:
                return abs(_strptime(match[1], YEAR_FIRST_FORMAT) - _strptime(first, YEAR_FIRST_FORMAT)) < 28 * 86_400
            except ValueError:
                return False
    return False


def format_choices(cell: str) -> str:
    """Return the two possible formats of an ambiguous date, for a message."""
    match = _AMBIGUOUS_DATE_PATTERN.match(cell)
    assert match is not None
    mark = match[2]
    year = "%Y" if len(match[4]) == 4 else "%y"
    return f'"%d{mark}%m{mark}{year}" or "%m{mark}%d{mark}{year}"'


def _strptime(text: str, time_format: str) -> float:
    moment = datetime.strptime(text, time_format)  # noqa: DTZ007
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


@functools.lru_cache(maxsize=64)
def _midnight(date: str, date_format: str) -> float:
    for candidate_format in (date_format,) if date_format else _DATE_FORMATS:
        with suppress(ValueError):
            return _strptime(date, candidate_format)
    raise ValueError(date)


def _seconds_of_day(clock: str) -> float:
    match = TIME_OF_DAY_PATTERN.fullmatch(clock)
    if match is None:
        raise ValueError(clock)
    hours, minutes, seconds, meridiem, sign, offset_hours, offset_minutes = match.groups("0")
    hour = int(hours)
    minute = int(minutes)
    second = float(seconds.replace(",", "."))
    if hour > 24 or minute > 59 or second >= 61:
        raise ValueError(clock)
    if match[4]:
        hour = hour % 12 + (12 if meridiem.upper() == "PM" else 0)
    offset = 3600 * int(offset_hours) + 60 * int(offset_minutes)
    return 3600 * hour + 60 * minute + second + (offset if sign == "-" else -offset)
