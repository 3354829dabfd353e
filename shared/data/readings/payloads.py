"""Extract readings from MQTT payloads and from the records of a log. Bad input raises only `SkippedError`."""

from __future__ import annotations

import json
import re
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final

from fleetfed.shared.data.sensor_config import ChannelSource

LARGEST: Final = 64 << 10
"""The bytes of the largest payload."""
_LARGEST_BATCH: Final = 1000
_LARGEST_VALUE: Final = 1e30
_LONGEST_NAME: Final = 100
_LATEST: Final = 1e11
"""A larger Unix time is in milliseconds, microseconds or nanoseconds."""
_WORDS: Final = {"on": 1.0, "off": 0.0, "true": 1.0, "false": 0.0}
_INFLUX_LINE: Final = re.compile(r'(?:\\.|[^ \\])++ ((?:"(?:\\.|[^"\\])*+"|\\.|[^ "\\])++)(?: (\d{1,19}))?')
_INFLUX_FIELD: Final = re.compile(r'(?:"(?:\\.|[^"\\])*+"|\\.|[^,"\\])++')


class Cause(StrEnum):
    """Why input is skipped. docs/how-to/sensors.md gives the remedies."""

    TOO_LARGE = "too_large"
    NOT_JSON = "not_json"
    NO_FIELD = "no_field"
    NOT_A_NUMBER = "not_a_number"
    RETAINED = "retained"
    BAD_TIME = "bad_time"
    OUT_OF_RANGE = "out_of_range"
    BAD_MACHINE = "bad_machine"
    TOO_MANY_MACHINES = "too_many_machines"
    BAD_LABEL = "bad_label"
    BAD_LINE = "bad_line"
    FLOOD = "flood"
    NOT_STORED = "not_stored"


class SkippedError(Exception):
    """Raised for input that is skipped and counted."""

    def __init__(self, cause: Cause) -> None:
        super().__init__(cause)
        self.cause = cause


Skipped = Counter[tuple[str, Cause]]
"""The amount of skipped input, by channel and cause."""
LABELS: Final = "(labels)"
ANY_CHANNEL: Final = "(all)"
"""These two take a channel's place in `Skipped`. No channel has such a name."""


def machine_of(pattern: str, topic: str) -> str | None:
    """Return the level of a topic that ``+`` matches, an empty name without a wildcard, or None if it does not match.

    Raises:
        SkippedError: the level cannot name a machine.
    """
    if "+" not in pattern:
        return "" if pattern == topic else None
    start, _, end = pattern.partition("+")
    name = topic[len(start) : len(topic) - len(end)]
    if "/" in name or start + name + end != topic:
        return None
    if not 0 < len(name) <= _LONGEST_NAME or not name.isprintable() or "+" in name or "#" in name:
        raise SkippedError(Cause.BAD_MACHINE)
    return name


def parse(payload: bytes) -> list[Any]:
    """Return the documents in a payload: JSON, a bare value, or Telegraf's batches and line protocol."""
    if len(payload) > LARGEST:
        raise SkippedError(Cause.TOO_LARGE)
    text = payload.decode(errors="replace").strip("\ufeff\0 \t\r\n")
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        if text.startswith(("{", "[")):
            raise SkippedError(Cause.NOT_JSON) from None
        if "=" not in text:
            return [text]
        return [_parse_influx(line) for line in _limited(text.splitlines())]
    if isinstance(document, dict):
        batch = document.get("metrics")
        if isinstance(batch, list) and batch:
            return _limited(batch)
    return [document]


def _limited(batch: list[Any]) -> list[Any]:
    if len(batch) > _LARGEST_BATCH:
        raise SkippedError(Cause.TOO_LARGE)
    return batch


def _parse_influx(line: str) -> dict[str, Any]:
    """Return a line of InfluxDB's protocol in the form of Telegraf's JSON."""
    found = _INFLUX_LINE.fullmatch(line)
    if found is None:
        raise SkippedError(Cause.NOT_JSON)
    fields = {}
    for pair in _INFLUX_FIELD.findall(found[1]):
        name, _, value = pair.partition("=")
        fields[name.replace("\\", "")] = value.rstrip("iu").strip('"')
    return {"fields": fields, "timestamp": found[2]}


def pick(document: Any, path: str) -> Any:
    """Return the part of a document at a path of keys and list indices, such as ``ENERGY.Power.0``."""
    while path:
        if isinstance(document, dict) and path in document:
            return document[path]
        if isinstance(document, str):
            raise SkippedError(Cause.NOT_JSON)
        key, _, path = path.partition(".")
        try:
            document = document[int(key)] if isinstance(document, list) else document[key]
        except (LookupError, TypeError, ValueError):
            raise SkippedError(Cause.NO_FIELD) from None
    return document


def value_of(document: Any, name: str, source: ChannelSource) -> float:
    """Return a channel's value in its unit. Without a ``field``, the value is bare or has the channel's name."""
    default = name if isinstance(document, dict) else ""
    found = pick(document, source.field or default)
    if isinstance(found, str):
        found = _WORDS.get(found.strip().lower(), found)
    try:
        value = float(found) * source.scale + source.offset
    except (TypeError, ValueError, OverflowError):
        raise SkippedError(Cause.NOT_A_NUMBER) from None
    if not abs(value) < _LARGEST_VALUE:
        raise SkippedError(Cause.NOT_A_NUMBER)
    return value


def time_of(document: Any, path: str, *, assume_utc: bool = False) -> float:
    """Return a document's time in Unix seconds. It may be ISO 8601, or Unix time in s, ms, µs or ns.

    A time without an offset is ambiguous, and is skipped unless ``assume_utc`` is set.
    """
    try:
        found = pick(document, path)
        seconds = _parse_time(found, assume_utc) if isinstance(found, str) else float(found)
    except (SkippedError, TypeError, ValueError, OverflowError):
        raise SkippedError(Cause.BAD_TIME) from None
    for unit in (1, 1e3, 1e6, 1e9):
        if 0 <= seconds / unit < _LATEST:
            return seconds / unit
    raise SkippedError(Cause.BAD_TIME)


def _parse_time(text: str, assume_utc: bool) -> float:
    with suppress(ValueError):
        return float(text)
    moment = datetime.fromisoformat(text.strip())
    if moment.tzinfo is None and not assume_utc:
        raise ValueError
    seconds = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    if seconds >= _LATEST:
        raise ValueError
    return seconds


def label_of(value: Any) -> str:
    """Return a label as text, in which ``3.0`` is ``3``; an empty string if there is none."""
    if value is None:
        return ""
    if not isinstance(value, str | int | float):
        raise SkippedError(Cause.BAD_LABEL)
    text = str(value).strip()
    if len(text) > _LONGEST_NAME or not text.isprintable():
        raise SkippedError(Cause.BAD_LABEL)
    return re.sub(r"^(\d+)\.0+$", r"\1", text)
