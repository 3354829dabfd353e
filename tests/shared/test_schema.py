"""Plain values become dataclasses, and a wrong value is named by its path."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal

import pytest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import OTHER_KEYS_METADATA, Length, Range, SchemaError, build


class Color(StrEnum):
    RED = "red"


@dataclass(frozen=True)
class Part:
    count: Annotated[int, Range(1, 3)]

    def __post_init__(self) -> None:
        if self.count == 2:
            raise ConfigError("count must be odd")


@dataclass(frozen=True)
class Whole:
    parts: Annotated[tuple[Part, ...], Length(0, 2)] = ()
    rates: dict[str, float] = field(default_factory=dict)
    color: Color | None = Color.RED
    name: str | tuple[str, ...] = ""
    path: Path = Path()


def test_plain_values_get_the_annotated_types() -> None:
    built = build(Whole, {"parts": [{"count": 1}, {"count": 3}], "rates": {"a": 1}, "color": None, "name": ["x"]})
    assert built == Whole(parts=(Part(1), Part(3)), rates={"a": 1.0}, color=None, name=("x",))
    assert type(built.rates["a"]) is float


@pytest.mark.parametrize(
    ("table", "message", "out_of_range"),
    [
        ([], "expected a table", False),
        ({"parts": {}}, "parts: expected a list", False),
        ({"parts": [{}]}, "parts.0.count: this value is missing", False),
        ({"parts": [{"count": True}]}, "parts.0.count: expected int, found bool", False),
        ({"parts": [{"count": 2}]}, "parts.0: count must be odd", False),
        ({"parts": [{"count": 1}, {"count": 4}]}, "parts.1.count: 4 is not between 1 and 3", True),
        ({"parts": [{"count": 1}] * 3}, "parts: the length must be between 0 and 2, not 3", True),
        ({"rates": {"a": math.nan}}, "rates.a: nan is not a finite number", True),
        ({"rates": {1: 1.0}}, "rates.1: expected str, found int", False),
        ({"color": "blue"}, "color: 'blue' is not one of: red", False),
        ({"name": None}, "name: expected str, found NoneType", False),
        ({"path": ""}, "path: expected a path", False),
    ],
)
def test_schema_error_includes_the_path_of_the_invalid_value(table: Any, message: str, out_of_range: bool) -> None:
    with pytest.raises(SchemaError) as caught:
        build(Whole, table)
    assert (str(caught.value), caught.value.out_of_range) == (message, out_of_range)


def test_an_unknown_key_is_ignored_in_a_message_and_rejected_in_a_file() -> None:
    assert build(Whole, {"colr": "red"}) == Whole()
    with pytest.raises(SchemaError, match="did you mean 'color'"):
        build(Whole, {"colr": "red"}, directory=Path("/etc"))


@pytest.mark.parametrize(("given", "meant"), [("a", "/etc/a"), ("/var/a", "/var/a")])
def test_relative_path_is_resolved_against_the_base_directory(given: str, meant: str) -> None:
    assert build(Whole, {"path": given}, directory=Path("/etc")).path == Path(meant)


@dataclass(frozen=True)
class Row:
    number: int
    others: dict[str, Any] = field(default_factory=dict, metadata=OTHER_KEYS_METADATA)


def test_catch_all_field_collects_undeclared_keys() -> None:
    assert build(Row, {"number": 1, "recall": 0.5, "others": 2}) == Row(1, {"recall": 0.5, "others": 2})


@dataclass(frozen=True, kw_only=True)
class Circle:
    kind: Literal["circle"] = "circle"
    radius: int = 1


@dataclass(frozen=True, kw_only=True)
class Square:
    kind: Literal["square"] = "square"
    side: int = 1


@dataclass(frozen=True)
class Drawing:
    shape: Circle | Square | None


@pytest.mark.parametrize(("table", "shape"), [({}, Circle()), ({"kind": "square"}, Square()), (None, None)])
def test_the_tag_of_a_table_selects_its_class_and_defaults_to_the_first(table: Any, shape: Any) -> None:
    assert build(Drawing, {"shape": table}).shape == shape


@pytest.mark.parametrize(
    ("table", "error"),
    [
        ({"kind": "oval"}, "shape.kind: 'oval' is not one of: circle, square"),
        ({"kind": []}, "shape.kind"),
        ({"kind": "square", "side": "wide"}, "shape.side: expected int"),
        ("square", "shape: expected a table"),
    ],
)
def test_a_bad_tagged_table_is_rejected_with_the_error_of_its_own_class(table: Any, error: str) -> None:
    with pytest.raises(SchemaError, match=error):
        build(Drawing, {"shape": table})
