"""The types of options that take a duration."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import click

from fleetfed.shared.clock import DAY_MS, Milliseconds

_UNIT_MS: Final = {"s": 1000, "m": 60_000, "h": DAY_MS // 24, "d": DAY_MS}


def milliseconds(*, max_days: int) -> Callable[[str], int]:
    """Return an option type that converts a duration such as ``30m`` or ``7d`` to milliseconds."""

    def duration(text: str) -> Milliseconds:
        match = re.fullmatch(r"([1-9][0-9]{0,8})([smhd])", text)
        if match is None or int(match[1]) * _UNIT_MS[match[2]] > max_days * DAY_MS:
            raise click.BadParameter(f"{text!r}: expected a duration such as 30m, 12h or 7d (at most {max_days}d)")
        return int(match[1]) * _UNIT_MS[match[2]]

    return duration


def seconds(text: str) -> float:
    """Convert a duration such as ``30m`` or ``1.5d``, or a bare ``0``, to seconds."""
    if text == "0":
        return 0.0
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?) ?([smhd])", text)
    if match is None:
        raise click.BadParameter(f"{text!r}: expected a duration such as 400s, 30m, 12h or 7d")
    return float(match[1]) * _UNIT_MS[match[2]] / 1000


def days(*, max_days: int) -> Callable[[str], int]:
    """Return an option type that converts a duration such as ``90d`` to days. It rejects shorter units."""

    def duration(text: str) -> int:
        match = re.fullmatch(r"([1-9][0-9]{0,8})d", text)
        if match is None or int(match[1]) > max_days:
            raise click.BadParameter(f"{text!r}: expected a duration in days, such as 90d (at most {max_days}d)")
        return int(match[1])

    return duration
