"""Replies of the control protocol, with neutral values for the fields that a test does not give."""

from __future__ import annotations

import dataclasses
import typing
from typing import Any, TypeVar

from fleetfed.shared import schema
from fleetfed.shared.control.tables import Table

T = TypeVar("T")

_NEUTRAL: dict[Any, Any] = {int: 0, float: 0.0, str: "", bool: False, tuple: []}


def reply_table(kind: type[Any], **given: Any) -> Table:
    """Return a reply as it is on the wire."""
    hints = typing.get_type_hints(kind)
    required = (
        each for each in dataclasses.fields(kind) if each.default is each.default_factory is dataclasses.MISSING
    )
    return {each.name: _neutral(hints[each.name]) for each in required} | given


def _neutral(hint: Any) -> Any:
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        return reply_table(hint)
    return _NEUTRAL.get(typing.get_origin(hint) or hint, {})


def reply(kind: type[T], **given: Any) -> T:
    """Return a reply as a client decodes it."""
    return schema.build(kind, reply_table(kind, **given))
