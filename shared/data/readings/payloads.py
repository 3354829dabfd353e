"""Extract readings from MQTT payloads and from the records of a log. Bad input raises only `SkippedError`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final

from fleetfed.shared.data.text.numbers import parse_json, parse_number, to_float

MAX_PAYLOAD_BYTES: Final = 64 << 10
_MAX_BATCH_RECORDS: Final = 1000
MAX_VALUE_MAGNITUDE: Final = 1e30
_MAX_MACHINE_OR_LABEL_CHARS: Final = 100
_MAX_UNIX_SECONDS: Final = 1e11
"""A larger Unix time is in milliseconds, microseconds or nanoseconds."""
_BATCH_KEYS: Final = ("metrics", "values", "Messages")
"""The keys under which Telegraf and Sparkplug, Kepware, and OPC UA list their records."""
_MAX_ENVELOPE_FIELDS: Final = 100
_INFLUX_LINE_PATTERN: Final = re.compile(r'((?:\\.|[^ \\])++) ((?:"(?:\\.|[^"\\])*+"|\\.|[^ "\\])++)(?: (\d{1,19}))?')
_INFLUX_FIELD_PATTERN: Final = re.compile(r'(?:"(?:\\.|[^"\\])*+"|\\.|[^,"\\])++')


class Cause(StrEnum):
    """Why input is skipped. docs/how-to/sensors.md gives the remedies."""

    TOO_LARGE = "too_large"
    NOT_JSON = "not_json"
    NO_FIELD = "no_field"
    NOT_A_NUMBER = "not_a_number"
    RETAINED = "retained"
    BAD_TIME = "bad_time"
    OUT_OF_RANGE = "out_of_range"
    AMBIGUOUS = "ambiguous"
    BAD_QUALITY = "bad_quality"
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
LABELS_CHANNEL: Final = "(labels)"
ANY_CHANNEL: Final = "(all)"
"""Placeholders for the channel name in the keys of `Skipped`. No real channel has such a name."""


def machine_of(pattern: str, topic: str) -> str | None:
    """Return the topic level that ``+`` matches; "" if the pattern has no ``+``; None if the topic does not match.

    Raises:
        SkippedError: the level cannot name a machine.
    """
    if "+" not in pattern:
        return "" if pattern == topic else None
    start, _, end = pattern.partition("+")
    name = topic[len(start) : len(topic) - len(end)]
    if "/" in name or start + name + end != topic:
        return None
    if not 0 < len(name) <= _MAX_MACHINE_OR_LABEL_CHARS or not name.isprintable() or "+" in name or "#" in name:
        raise SkippedError(Cause.BAD_MACHINE)
    return name


def parse(payload: bytes) -> list[Any]:
    """Return the records in a payload: JSON, a batch in JSON, a bare value, or InfluxDB's line protocol."""
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise SkippedError(Cause.TOO_LARGE)
    text = payload.decode(errors="replace").strip("\ufeff\0 \t\r\n")
    try:
        document = parse_json(text)
    except ValueError:
        if text.startswith(("{", "[")):
            raise SkippedError(Cause.NOT_JSON) from None
        if "=" not in text:
            return [text]
        return [_parse_influx(line) for line in _check_batch_size(text.splitlines())]
    records = []
    for message in document if _is_batch(document) else [document]:
        records += _unpack(message)
        _check_batch_size(records)
    return records


class BatchRecord(dict[str, Any]):
    """An entry of a message's list of records. It inherits the fields around the list, such as a time."""

    def __init__(self, envelope: dict[str, Any], record: dict[str, Any]) -> None:
        super().__init__(envelope | record)
        self.own_keys = record.keys()


def _is_batch(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def _unpack(message: Any) -> list[Any]:
    for key in _BATCH_KEYS:
        if isinstance(message, dict) and _is_batch(message.get(key)):
            batch = _check_batch_size(message.pop(key))
            if len(message) > _MAX_ENVELOPE_FIELDS:
                raise SkippedError(Cause.TOO_LARGE)
            return [BatchRecord(message, record) for record in batch]
    return [message]


def _check_batch_size(batch: list[Any]) -> list[Any]:
    if len(batch) > _MAX_BATCH_RECORDS:
        raise SkippedError(Cause.TOO_LARGE)
    return batch


def _parse_influx(line: str) -> dict[str, Any]:
    """Return a line of InfluxDB's protocol in the form of Telegraf's JSON."""
    match = _INFLUX_LINE_PATTERN.fullmatch(line)
    if match is None:
        raise SkippedError(Cause.NOT_JSON)
    fields = {}
    for pair in _INFLUX_FIELD_PATTERN.findall(match[2]):
        name, _, value = pair.partition("=")
        fields[name.replace("\\", "")] = value.rstrip("iu").strip('"')
    measurement, *pairs = (part.replace("\\", "") for part in re.split(r"(?<!\\),", match[1]))
    tags = dict(pair.partition("=")[::2] for pair in pairs)
    return {"name": measurement, "tags": tags, "fields": fields, "timestamp": match[3]}


def pick(document: Any, path: str) -> Any:
    """Return the part of a document at a path of keys and list indices, such as ``ENERGY.Power.0``."""
    while path:
        document, path = _descend(document, path)
    return document


def walk(document: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the objects and lists that a path leads through, each with the part of the path before it."""
    remaining_path = path
    while remaining_path:
        yield path.removesuffix(remaining_path), document
        document, remaining_path = _descend(document, remaining_path)


def _descend(document: Any, path: str) -> tuple[Any, str]:
    """Return the value at a path's first key, and the remaining path. Keys may contain dots, and the longest wins."""
    if isinstance(document, dict):
        key = path
        while key:
            if key in document:
                return document[key], path[len(key) + 1 :]
            key = key.rpartition(".")[0]
    elif isinstance(document, list):
        index, _, remaining_path = path.partition(".")
        with suppress(IndexError, ValueError):
            return document[int(index)], remaining_path
    raise SkippedError(Cause.NOT_JSON if isinstance(document, str) else Cause.NO_FIELD)


def number_of(raw_value: Any, scale: float = 1.0, offset: float = 0.0) -> float:
    """Return ``value * scale + offset`` for a number, its text, or the state of a switch."""
    try:
        # One message cannot show what a comma means.
        if isinstance(raw_value, str) and "," not in raw_value:
            raw_value = parse_number(raw_value, ".")
        value = float(raw_value) * scale + offset
    except (TypeError, ValueError, OverflowError):
        raise SkippedError(Cause.NOT_A_NUMBER) from None
    if not abs(value) < MAX_VALUE_MAGNITUDE:
        raise SkippedError(Cause.NOT_A_NUMBER)
    return value


def time_of(document: Any, path: str, *, assume_utc: bool = False) -> float:
    """Return a document's time in Unix seconds. It may be ISO 8601, or Unix time in s, ms, µs or ns.

    A time without an offset is ambiguous, and is skipped unless ``assume_utc`` is set.
    """
    try:
        raw_time = pick(document, path)
        seconds = _parse_time(raw_time, assume_utc) if isinstance(raw_time, str) else float(raw_time)
    except (SkippedError, TypeError, ValueError, OverflowError):
        raise SkippedError(Cause.BAD_TIME) from None
    for unit in (1, 1e3, 1e6, 1e9):
        if 0 <= seconds / unit < _MAX_UNIX_SECONDS:
            return seconds / unit
    raise SkippedError(Cause.BAD_TIME)


def _parse_time(text: str, assume_utc: bool) -> float:
    if ":" not in text:
        with suppress(ValueError):
            return to_float(text)
    moment = datetime.fromisoformat(text.strip())
    if moment.tzinfo is None and not assume_utc:
        raise ValueError
    seconds = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    if seconds >= _MAX_UNIX_SECONDS:
        raise ValueError
    return seconds


def label_of(value: Any) -> str:
    """Return a label as text, in which ``3.0`` is ``3``; an empty string if there is none."""
    if value is None:
        return ""
    if not isinstance(value, str | int | float):
        raise SkippedError(Cause.BAD_LABEL)
    text = str(value).strip()
    if len(text) > _MAX_MACHINE_OR_LABEL_CHARS or not text.isprintable():
        raise SkippedError(Cause.BAD_LABEL)
    return re.sub(r"^(\d+)[.,]0+$", r"\1", text)
