"""Validate msgpack, TOML and JSON values and convert them into frozen dataclasses, using annotations as the schema.

>>> @dataclass(frozen=True)
... class Cup:
...     size: Annotated[int, Range(1, 5)] = 2
...     label: str = ""
>>> build(Cup, {"size": 3})
Cup(size=3, label='')
>>> build(Cup, {"size": 9})
Traceback (most recent call last):
fleetfed.shared.schema.SchemaError: size: 9 is not between 1 and 5
"""

from __future__ import annotations

import dataclasses
import math
import types
import typing
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar

from fleetfed.shared.errors import ConfigError

T = TypeVar("T")
Decoder = Callable[[Any], Any]
"""Checks a plain value and converts it to the annotated type; raises `SchemaError`."""
OTHER_KEYS_METADATA: Final = {"other_keys": True}
"""The metadata of a dataclass field that collects the entries that match no other field."""
INTERNAL_METADATA: Final = {"internal": True}
"""Marks a field that no table may set. Only tests override its default."""
MUST_UNDERSTAND_KEY: Final = "must_understand"
"""The entry of a table that lists the keys which no reader may ignore, like ``crit`` in RFC 7515."""


def if_unknown(member: Enum) -> dict[str, Enum]:
    """Return the metadata of an enum field that reads a newer version's value as ``member``."""
    return {"if_unknown": member}


@dataclass(frozen=True, slots=True)
class Range:
    """Inclusive bounds of a number. NaN and infinity are always outside."""

    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Length:
    """Inclusive bounds on the length of a string (in characters), bytes, tuple or dict."""

    low: int
    high: int


class SchemaError(Exception):
    """A value does not fit its annotation.

    Attributes:
        text: what is wrong, and perhaps what to do.
        out_of_range: the type is right, but the value is outside its bounds.
        path: names and indices that lead to the value.
    """

    def __init__(self, text: str, *path: str, out_of_range: bool = False) -> None:
        super().__init__(text)
        self.text = text
        self.out_of_range = out_of_range
        self.path = list(path)

    def __str__(self) -> str:
        return f"{'.'.join(self.path)}: {self.text}" if self.path else self.text


class UnknownKeyError(SchemaError):
    """A table has a key that must not be ignored, and for which its dataclass has no field."""


class UnknownValueError(SchemaError):
    """A string is not one of the values of an enum or a tag."""


def build(cls: type[T], table: Any, *, directory: Path | None = None) -> T:
    """Build a dataclass from a table.

    Args:
        cls: the dataclass. Its annotations are the schema, with `Range` and `Length` as bounds.
        table: one entry for each field; those with a default may be missing.
        directory: the directory of the settings file that the table is from: relative paths are resolved from there,
            and unknown keys are rejected. None for a message, whose sender may be newer and send more fields.
            Unknown keys are then rejected only if `MUST_UNDERSTAND_KEY` lists them.

    Raises:
        SchemaError: a value does not fit.
    """
    value = _decoder(typing.cast("Any", cls), directory)(table)
    assert isinstance(value, cls)
    return value


# Annotations are compiled to functions once per type. Reading them for every value took longer than all the other work
# on a small message.
@cache
def _decoder(hint: Any, directory: Path | None) -> Decoder:
    origin = typing.get_origin(hint)
    type_args = typing.get_args(hint)
    if origin is Annotated:
        decode = _decoder(type_args[0], directory)
        for bound in type_args[1:]:
            decode = _bounded_decoder(decode, bound)
        return decode
    if origin is types.UnionType or origin is typing.Union:
        kinds = [option for option in type_args if option is not types.NoneType]
        options = (
            [_tagged_decoder(kinds, directory)] if all(map(tag_of, kinds)) else [_decoder(k, directory) for k in kinds]
        )
        return _union_decoder(options, optional=types.NoneType in type_args)
    if origin is typing.Literal:
        return _literal_decoder(type_args)
    if origin is tuple:
        return _array_decoder(_decoder(type_args[0], directory))
    if origin is dict:
        return _map_decoder(_decoder(type_args[0], directory), _decoder(type_args[1], directory))
    if dataclasses.is_dataclass(hint):
        return _record_decoder(typing.cast("type", hint), directory)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return _enum_decoder(hint)
    if hint is Path:
        return _path_decoder(directory or Path())
    if hint is Any:
        return lambda value: value
    return _decode_float if hint is float else _exact_type_decoder(hint)


def _bounded_decoder(decode: Decoder, bound: Range | Length) -> Decoder:
    low, high = bound.low, bound.high

    def check_range(value: Any) -> Any:
        decoded = decode(value)
        if not low <= decoded <= high:
            raise SchemaError(f"{decoded} is not between {low:.15g} and {high:.15g}", out_of_range=True)
        return decoded

    def check_length(value: Any) -> Any:
        decoded = decode(value)
        if not low <= len(decoded) <= high:
            raise SchemaError(f"the length must be between {low} and {high}, not {len(decoded)}", out_of_range=True)
        return decoded

    return check_range if isinstance(bound, Range) else check_length


def _union_decoder(options: list[Decoder], *, optional: bool) -> Decoder:
    def decode_union(value: Any) -> Any:
        if optional and value is None:
            return None
        errors = []
        for decode in options:
            try:
                return decode(value)
            except SchemaError as error:
                errors.append(error)
        raise next((failure for failure in errors if isinstance(failure, UnknownValueError)), errors[0])

    return decode_union


def tag_of(hint: Any) -> tuple[str, str] | None:
    """Return the name and the value of a dataclass's `Literal` field, or None if it has none."""
    hints = typing.get_type_hints(hint) if dataclasses.is_dataclass(hint) else {}
    return next(((k, typing.get_args(v)[0]) for k, v in hints.items() if typing.get_origin(v) is typing.Literal), None)


def _tagged_decoder(kinds: list[Any], directory: Path | None) -> Decoder:
    """Decode a table as the dataclass that its tag names. Without a tag, the first of ``kinds`` is used."""
    by_tag = {tag: _decoder(kind, directory) for kind in kinds if (tag := tag_of(kind))}
    name, default_tag = next(iter(by_tag))
    decode_tag = _literal_decoder(tuple(value for _, value in by_tag))

    def decode_tagged(value: Any) -> Any:
        if type(value) is not dict:
            raise SchemaError("expected a table")
        try:
            tag = decode_tag(value.get(name, default_tag))
        except SchemaError as error:
            error.path.insert(0, name)
            raise
        return by_tag[name, tag](value)

    return decode_tagged


def _literal_decoder(values: tuple[str, ...]) -> Decoder:
    def decode_literal(value: Any) -> Any:
        if value not in values:
            raise _not_one_of_error(value, values)
        return values[values.index(value)]

    return decode_literal


def _not_one_of_error(value: Any, allowed: Collection[str]) -> SchemaError:
    kind = UnknownValueError if type(value) is str else SchemaError
    return kind(f"{value!r:.40} is not one of: {', '.join(allowed)}")


def _with_fallback(decode: Decoder, member: Enum | None) -> Decoder:
    def decode_or_fall_back(value: Any) -> Any:
        try:
            return decode(value)
        except UnknownValueError:
            return member

    return decode if member is None else decode_or_fall_back


def _array_decoder(decode: Decoder) -> Decoder:
    def decode_array(value: Any) -> Any:
        if type(value) is not list:
            raise SchemaError("expected a list")
        items: list[Any] = []
        try:
            items.extend(map(decode, value))
        except SchemaError as error:
            error.path.insert(0, str(len(items)))
            raise
        return tuple(items)

    return decode_array


def _map_decoder(decode_key: Decoder, decode: Decoder) -> Decoder:
    def decode_map(value: Any) -> Any:
        if type(value) is not dict:
            raise SchemaError("expected a table")
        entries = {}
        for key, item in value.items():
            try:
                entries[decode_key(key)] = decode(item)
            except SchemaError as error:
                error.path.insert(0, str(key))
                raise
        return entries

    return decode_map


def _record_decoder(cls: type, directory: Path | None) -> Decoder:
    hints = typing.get_type_hints(cls, include_extras=True)
    fields = {
        field.name: (
            _with_fallback(_decoder(hints[field.name], directory), field.metadata.get("if_unknown")),
            field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING,
        )
        for field in dataclasses.fields(cls)
        if field.metadata not in (OTHER_KEYS_METADATA, INTERNAL_METADATA)
    }
    other_keys_field = next(
        (field.name for field in dataclasses.fields(cls) if field.metadata == OTHER_KEYS_METADATA), None
    )

    def decode_record(value: Any) -> Any:
        if type(value) is not dict:
            raise SchemaError("expected a table")
        if directory is not None:
            for key in value:
                if key not in fields:
                    raise _unknown_key_error(key, list(fields))
        elif MUST_UNDERSTAND_KEY in value:
            for key in _array_decoder(_exact_type_decoder(str))(value[MUST_UNDERSTAND_KEY]):
                if key not in fields:
                    raise UnknownKeyError("this field needs a newer version of FleetFed", key)
        arguments = (
            {other_keys_field: {key: item for key, item in value.items() if key not in fields}}
            if other_keys_field
            else {}
        )
        for name, (decode, optional) in fields.items():
            if name in value:
                try:
                    arguments[name] = decode(value[name])
                except SchemaError as error:
                    error.path.insert(0, name)
                    raise
            elif not optional:
                raise SchemaError("this value is missing", name)
        try:
            return cls(**arguments)
        except ConfigError as error:
            raise SchemaError(str(error)) from error

    return decode_record


def _unknown_key_error(key: str, valid_keys: list[str]) -> SchemaError:
    import difflib  # needed only for an error

    matches = difflib.get_close_matches(key, valid_keys, n=1)
    hint = f"did you mean {matches[0]!r}?" if matches else f"valid settings are: {', '.join(valid_keys)}"
    return UnknownKeyError(f"no such setting; {hint}", key)


def _enum_decoder(cls: type[Enum]) -> Decoder:
    def decode_member(value: Any) -> Any:
        try:
            return cls(value)
        except ValueError:
            raise _not_one_of_error(value, [str(member.value) for member in cls]) from None

    return decode_member


def _path_decoder(directory: Path) -> Decoder:
    def decode_path(value: Any) -> Any:
        if type(value) is not str or not value:
            raise SchemaError("expected a path")
        try:
            return directory / Path(value).expanduser()
        except RuntimeError:
            raise SchemaError(f"cannot find the home directory in {value!r}. Use an absolute path") from None

    return decode_path


def _decode_float(value: Any) -> Any:
    if type(value) is int:
        value = float(value)
    if type(value) is not float:
        raise SchemaError(f"expected float, found {type(value).__name__}")
    if not math.isfinite(value):
        raise SchemaError(f"{value} is not a finite number", out_of_range=True)
    return value


def _exact_type_decoder(hint: type) -> Decoder:
    # Compare the exact type, because isinstance treats a bool as an int and would accept it as a count.
    def decode_exact(value: Any) -> Any:
        if type(value) is not hint:
            raise SchemaError(f"expected {hint.__name__}, found {type(value).__name__}")
        return value

    return decode_exact
