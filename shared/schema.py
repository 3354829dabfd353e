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
OTHER_KEYS: Final = {"other_keys": True}
"""The metadata of a dataclass field that collects the entries for which there is no other field."""
INTERNAL: Final = {"internal": True}
"""The metadata of a field that no table may set. Only tests give it another value than its default."""
MUST_UNDERSTAND_KEY: Final = "must_understand"
"""The entry of a table that lists the keys which no reader may ignore, like ``crit`` in RFC 7515."""


def if_unknown(member: Enum) -> dict[str, Enum]:
    """Return the metadata of an enum field that reads a newer version's value as ``member``."""
    return {"if_unknown": member}


@dataclass(frozen=True, slots=True)
class Range:
    """Bound of a number, both ends allowed. NaN and infinity are never inside."""

    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Length:
    """Bound of the length of a string (characters), bytes, tuple or dict, both ends allowed."""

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
            Only those under `MUST_UNDERSTAND_KEY` are rejected then.

    Raises:
        SchemaError: a value does not fit.
    """
    value = _decoder(typing.cast("Any", cls), directory)(table)
    assert isinstance(value, cls)
    return value


# Annotations are read once per type and become functions: reading them for every value took longer than everything else
# that a small message costs.
@cache
def _decoder(hint: Any, directory: Path | None) -> Decoder:
    origin = typing.get_origin(hint)
    inner = typing.get_args(hint)
    if origin is Annotated:
        decode = _decoder(inner[0], directory)
        for bound in inner[1:]:
            decode = _bounded(decode, bound)
        return decode
    if origin is types.UnionType or origin is typing.Union:
        kinds = [option for option in inner if option is not types.NoneType]
        options = [_tagged(kinds, directory)] if all(map(tag_of, kinds)) else [_decoder(k, directory) for k in kinds]
        return _union(options, optional=types.NoneType in inner)
    if origin is typing.Literal:
        return _literal(inner)
    if origin is tuple:
        return _array(_decoder(inner[0], directory))
    if origin is dict:
        return _map(_decoder(inner[0], directory), _decoder(inner[1], directory))
    if dataclasses.is_dataclass(hint):
        return _record(typing.cast("type", hint), directory)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return _member(hint)
    if hint is Path:
        return _path(directory or Path())
    if hint is Any:
        return lambda value: value
    return _number if hint is float else _exact(hint)


def _bounded(decode: Decoder, bound: Range | Length) -> Decoder:
    low, high = bound.low, bound.high

    def ranged(value: Any) -> Any:
        built = decode(value)
        if not low <= built <= high:
            raise SchemaError(f"{built} is not between {low:.15g} and {high:.15g}", out_of_range=True)
        return built

    def sized(value: Any) -> Any:
        built = decode(value)
        if not low <= len(built) <= high:
            raise SchemaError(f"the length must be between {low} and {high}, not {len(built)}", out_of_range=True)
        return built

    return ranged if isinstance(bound, Range) else sized


def _union(options: list[Decoder], *, optional: bool) -> Decoder:
    def first_that_fits(value: Any) -> Any:
        if optional and value is None:
            return None
        errors = []
        for decode in options:
            try:
                return decode(value)
            except SchemaError as error:
                errors.append(error)
        raise next((each for each in errors if isinstance(each, UnknownValueError)), errors[0])

    return first_that_fits


def tag_of(hint: Any) -> tuple[str, str] | None:
    """Return the name and the value of a dataclass's `Literal` field, or None if it has none."""
    hints = typing.get_type_hints(hint) if dataclasses.is_dataclass(hint) else {}
    return next(((k, typing.get_args(v)[0]) for k, v in hints.items() if typing.get_origin(v) is typing.Literal), None)


def _tagged(kinds: list[Any], directory: Path | None) -> Decoder:
    """Decode a table as the dataclass that its tag names. A table without the tag is of the first kind."""
    by_tag = {tag: _decoder(kind, directory) for kind in kinds if (tag := tag_of(kind))}
    name, first = next(iter(by_tag))
    known = _literal(tuple(value for _, value in by_tag))

    def tagged(value: Any) -> Any:
        if type(value) is not dict:
            raise SchemaError("expected a table")
        try:
            tag = known(value.get(name, first))
        except SchemaError as error:
            error.path.insert(0, name)
            raise
        return by_tag[name, tag](value)

    return tagged


def _literal(values: tuple[str, ...]) -> Decoder:
    def literal(value: Any) -> Any:
        if value not in values:
            raise _not_one_of(value, values)
        return values[values.index(value)]

    return literal


def _not_one_of(value: Any, known: Collection[str]) -> SchemaError:
    kind = UnknownValueError if type(value) is str else SchemaError
    return kind(f"{value!r:.40} is not one of: {', '.join(known)}")


def _with_fallback(decode: Decoder, member: Enum | None) -> Decoder:
    def known_or_fallback(value: Any) -> Any:
        try:
            return decode(value)
        except UnknownValueError:
            return member

    return decode if member is None else known_or_fallback


def _array(decode: Decoder) -> Decoder:
    def array(value: Any) -> Any:
        if type(value) is not list:
            raise SchemaError("expected a list")
        built: list[Any] = []
        try:
            built.extend(map(decode, value))
        except SchemaError as error:
            error.path.insert(0, str(len(built)))
            raise
        return tuple(built)

    return array


def _map(decode_key: Decoder, decode: Decoder) -> Decoder:
    def table(value: Any) -> Any:
        if type(value) is not dict:
            raise SchemaError("expected a table")
        built = {}
        for key, item in value.items():
            try:
                built[decode_key(key)] = decode(item)
            except SchemaError as error:
                error.path.insert(0, str(key))
                raise
        return built

    return table


def _record(cls: type, directory: Path | None) -> Decoder:
    hints = typing.get_type_hints(cls, include_extras=True)
    fields = {
        field.name: (
            _with_fallback(_decoder(hints[field.name], directory), field.metadata.get("if_unknown")),
            field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING,
        )
        for field in dataclasses.fields(cls)
        if field.metadata not in (OTHER_KEYS, INTERNAL)
    }
    others = next((field.name for field in dataclasses.fields(cls) if field.metadata == OTHER_KEYS), None)

    def record(value: Any) -> Any:
        if type(value) is not dict:
            raise SchemaError("expected a table")
        if directory is not None:
            for key in value:
                if key not in fields:
                    raise _unknown(key, list(fields))
        elif MUST_UNDERSTAND_KEY in value:
            for key in _array(_exact(str))(value[MUST_UNDERSTAND_KEY]):
                if key not in fields:
                    raise UnknownKeyError("this field needs a newer version of FleetFed", key)
        built = {others: {key: item for key, item in value.items() if key not in fields}} if others else {}
        for name, (decode, optional) in fields.items():
            if name in value:
                try:
                    built[name] = decode(value[name])
                except SchemaError as error:
                    error.path.insert(0, name)
                    raise
            elif not optional:
                raise SchemaError("this value is missing", name)
        try:
            return cls(**built)
        except ConfigError as error:
            raise SchemaError(str(error)) from error

    return record


def _unknown(key: str, known: list[str]) -> SchemaError:
    import difflib  # only a mistake needs it

    close = difflib.get_close_matches(key, known, n=1)
    hint = f"did you mean {close[0]!r}?" if close else f"valid settings are: {', '.join(known)}"
    return UnknownKeyError(f"no such setting; {hint}", key)


def _member(cls: type[Enum]) -> Decoder:
    def member(value: Any) -> Any:
        try:
            return cls(value)
        except ValueError:
            raise _not_one_of(value, [str(each.value) for each in cls]) from None

    return member


def _path(directory: Path) -> Decoder:
    def path(value: Any) -> Any:
        if type(value) is not str or not value:
            raise SchemaError("expected a path")
        try:
            return directory / Path(value).expanduser()
        except RuntimeError:
            raise SchemaError(f"cannot find the home directory in {value!r}. Use an absolute path") from None

    return path


def _number(value: Any) -> Any:
    if type(value) is int:
        value = float(value)
    if type(value) is not float:
        raise SchemaError(f"expected float, found {type(value).__name__}")
    if not math.isfinite(value):
        raise SchemaError(f"{value} is not a finite number", out_of_range=True)
    return value


def _exact(hint: type) -> Decoder:
    # An exact type: a bool is an int to isinstance, and would pass for a count.
    def exact(value: Any) -> Any:
        if type(value) is not hint:
            raise SchemaError(f"expected {hint.__name__}, found {type(value).__name__}")
        return value

    return exact
