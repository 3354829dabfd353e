"""Tell the user how pictures become a model's input."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.model.card import Input
from fleetfed.shared.model.pixels import ask_for_range, picture_shape

_COLORS: Final = {1: "gray", 3: "RGB", 4: "RGBA"}


def describe_pixels(described: Input, reason: str = "") -> str:
    """Return an input's pixel range with the ``reason`` for it, or a request for one. The input must take pictures."""
    pixels = described.pixel_rule
    assert pixels is not None
    because = f", because {reason}" if reason else ""
    if pixels.is_known:
        return f"A picture's bytes from 0 to 255 become {pixels} in input {described.name}{because}."
    return (
        f"If input {described.name} takes pictures, their range is not known{because}. So devices take only "
        f"values that are scaled already. {ask_for_range(described.shape)}."
    )


def describe_resizing(described: Input) -> str:
    """Return how picture files get an input's shape. The input must take pictures."""
    picture = picture_shape(described.shape)
    assert picture is not None
    order = ", channels first" if picture.channels_first else ""
    return (
        f"Picture files are stretched to {picture.width} x {picture.height} pixels "
        f"({_COLORS[picture.channels]}{order}, bilinear, not cropped)."
    )
