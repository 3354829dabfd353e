"""Encode frozen dataclasses as msgpack, and decode them with every size known before a byte is allocated.

A message body is a msgpack map with one entry per dataclass field. `decode` either returns a value whose every field
has the annotated type and lies inside its bounds (`fleetfed.shared.schema`), or raises `RemoteProtocolError`; nothing
else. Entries that the dataclass does not know are ignored, so a newer peer may send more fields. A field with a default
may be missing. A field that is added after a release is either `SPARSE` or `MUST_UNDERSTAND`.
"""

from __future__ import annotations

import dataclasses
from enum import Enum
from functools import cache
from typing import Any, Final, TypeVar

import msgpack

from fleetfed.shared import schema
from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.schema import SchemaError
from fleetfed.shared.version import format_mismatch_message
from fleetfed.shared.wire import limits

T = TypeVar("T")
SPARSE: Final = {"sparse": True}
"""The metadata of a dataclass field that is not encoded while it has its default. Older versions ignore it."""
MUST_UNDERSTAND: Final = {"sparse": True, "must_understand": True}
"""Like `SPARSE`, but a version that does not know the field raises `TooOldError` instead of ignoring it."""


def encode(value: Any) -> bytes:
    """Encode a dataclass as a msgpack map; equal values give equal bytes."""
    packed = msgpack.packb(_to_builtins(value), use_bin_type=True)
    assert isinstance(packed, bytes)
    return packed


_PRIMITIVE_TYPES = frozenset({int, str, bytes, float, bool, type(None)})


@cache
def _field_names(cls: type) -> tuple[str, ...] | None:
    """Return the field names of a dataclass, else None; cached, because the query takes longer than encoding."""
    return tuple(field.name for field in dataclasses.fields(cls)) if dataclasses.is_dataclass(cls) else None


@cache
def _sparse_defaults(cls: type) -> dict[str, Any]:
    return {
        field.name: field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        for field in dataclasses.fields(cls)
        if field.metadata.get("sparse")
    }


@cache
def _must_understand(cls: type) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(cls) if field.metadata == MUST_UNDERSTAND)


def written_fields(record: Any) -> dict[str, Any]:
    """Return a dataclass's values by name, without the sparse fields that have their defaults.

    A reader that rejects every unknown key can thus read a newer version's table, until a new field is used.
    """
    kind: Any = type(record)
    table = {name: getattr(record, name) for name in _field_names(kind) or ()}
    for name, default in _sparse_defaults(kind).items():
        if table[name] == default:
            del table[name]
    return table


def required_fields(value: Any) -> set[str]:
    """Return the must-understand fields that a record sets, at any depth, as ``Class.field``."""
    if isinstance(value, tuple | list):
        return set().union(*map(required_fields, value))
    if not dataclasses.is_dataclass(value):
        return set()
    cls: type = type(value)
    written = written_fields(value)
    own = {f"{cls.__name__}.{name}" for name in _must_understand(cls) if name in written}
    return own | required_fields(list(written.values()))


def _to_builtins(value: Any) -> Any:
    kind: Any = type(value)
    # Most values are primitives, so check for them inline. A recursive call for each would double the time.
    if kind is tuple or kind is list:
        return [item if type(item) in _PRIMITIVE_TYPES else _to_builtins(item) for item in value]
    if kind is dict:
        table = {}
        for key in sorted(value):
            item = value[key]
            table[key] = item if type(item) in _PRIMITIVE_TYPES else _to_builtins(item)
        return table
    names = _field_names(kind)
    if names is not None:
        sparse = _sparse_defaults(kind)
        if sparse:
            names = tuple(written_fields(value))
        table = {}
        for name in names:
            item = getattr(value, name)
            table[name] = item if type(item) in _PRIMITIVE_TYPES else _to_builtins(item)
        if sparse:
            required = [name for name in _must_understand(kind) if name in table]
            if required:
                table[schema.MUST_UNDERSTAND_KEY] = required
        return table
    if isinstance(value, Enum):
        return value.value
    return value


def decode(cls: type[T], data: bytes | memoryview, *, limit: int) -> T:
    """Decode a msgpack map into the dataclass ``cls``.

    Args:
        cls: a dataclass whose annotations are the schema.
        data: the bytes; rejected unread if longer than ``limit``.
        limit: the maximum size of ``data`` in bytes.

    Raises:
        RemoteProtocolError: `TOO_LARGE`, `MALFORMED` or `OUT_OF_RANGE`. It is a `TooOldError` for an unknown
            must-understand field, and for an unknown value of an enum or a tag.
    """
    try:
        return schema.build(cls, unpack(data, limit=limit))
    except (schema.UnknownKeyError, schema.UnknownValueError) as error:
        raise TooOldError(".".join((cls.__name__, *error.path))) from error
    except SchemaError as error:
        error.path.insert(0, cls.__name__)
        reason = RejectReason.OUT_OF_RANGE if error.out_of_range else RejectReason.MALFORMED
        raise RemoteProtocolError(reason, str(error)) from error


def check_format(data: bytes | memoryview, *, description: str, expected: int, limit: int) -> None:
    """Reject a msgpack map whose entry ``format`` is not ``expected``, before its other entries are validated.

    Raises:
        RemoteProtocolError: `UNKNOWN_VERSION`, with ``description`` in its detail; or as `decode`.
    """
    table = unpack(data, limit=limit)
    actual = table.get("format") if type(table) is dict else None
    if type(actual) is not int:
        raise RemoteProtocolError(
            RejectReason.MALFORMED, f"{description} is invalid: expected a table with a format number"
        )
    if actual != expected:
        raise RemoteProtocolError(RejectReason.UNKNOWN_VERSION, format_mismatch_message(description, actual, expected))


def unpack(data: bytes | memoryview, *, limit: int) -> Any:
    """Unpack msgpack within bounds.

    Raises:
        RemoteProtocolError: `TOO_LARGE` or `MALFORMED`.
    """
    if len(data) > limit:
        raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the data is {len(data)} bytes, but the limit is {limit}")
    try:
        return msgpack.unpackb(
            data,
            raw=False,
            use_list=True,
            strict_map_key=True,
            max_str_len=min(len(data), limits.MAX_SMALL_MESSAGE_BYTES),
            max_bin_len=len(data),
            max_array_len=min(len(data), limits.MAX_MSGPACK_ITEMS),
            max_map_len=min(len(data), limits.MAX_MSGPACK_ITEMS),
            max_ext_len=0,
        )
    # msgpack's C and Python variants document no common set of errors for bad bytes: ValueError and its children for
    # structure, UnicodeDecodeError for text, TypeError for unhashable keys, RecursionError for deep nesting.
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the msgpack data is invalid: {error}") from error
