"""Map a picture's bytes to a model's input: 0 becomes the model's value for black, and 255 its value for white.

>>> Pixels(black=(-1.0,), white=(1.0,)).apply(np.array([[[0, 255]]], np.uint8), (1, 2)).round(3).tolist()
[[[-1.0, 1.0]]]
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.schema import Length

_PICTURE_CHANNEL_COUNTS: Final = (1, 3, 4)
_MIN_GRAYSCALE_SIDE_PIXELS: Final = 8
"""An input without a channel axis is a picture if both sides are at least this long. Sensor windows have fewer
channels."""
_MAX_PIXEL_MAGNITUDE: Final = 1e9
_MIN_UNCLIPPED_RANGE_FRACTION: Final = 0.6


class Fit(StrEnum):
    """How a picture of other proportions gets the size of an input."""

    STRETCH = "stretch"
    CROP = "crop"
    """Only its center is kept. Edge Impulse calls this "fit shortest axis"."""
    PAD = "pad"
    """It is centered between gray bars, which YOLO's tools call letterboxing."""


class PictureShape(NamedTuple):
    """The size of the pictures that an input takes, and whether its first axis holds their channels."""

    height: int
    width: int
    channels: int
    channels_first: bool = False


def picture_shape(shape: tuple[int, ...]) -> PictureShape | None:
    """Return how an input with this shape holds a picture, or None if it does not look like one."""
    if len(shape) == 2 and min(shape) >= _MIN_GRAYSCALE_SIDE_PIXELS:
        return PictureShape(shape[0], shape[1], 1)
    if len(shape) == 3 and shape[2] in _PICTURE_CHANNEL_COUNTS:
        return PictureShape(shape[0], shape[1], shape[2])
    if len(shape) == 3 and shape[0] in _PICTURE_CHANNEL_COUNTS:
        return PictureShape(shape[1], shape[2], shape[0], channels_first=True)
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Pixels:
    """The values that a model takes for the bytes 0 and 255.

    Attributes:
        black, white: one value for all channels, or one for each. They are empty if the model does not specify them.
    """

    black: Annotated[tuple[float, ...], Length(0, 4)] = ()
    white: Annotated[tuple[float, ...], Length(0, 4)] = ()

    def __str__(self) -> str:
        return f"{_format_values(self.black)} to {_format_values(self.white)}"

    @property
    def is_known(self) -> bool:
        """Whether bytes can be mapped."""
        return bool(self.black)

    @property
    def range(self) -> tuple[float, float]:
        """The smallest and the largest value of any channel."""
        return min(self.black), max(self.white)

    def fits(self, shape: tuple[int, ...]) -> bool:
        """Return whether the values are valid for an input with this shape."""
        picture = picture_shape(shape)
        if picture is None or len(self.black) != len(self.white) or len(self.black) not in (0, 1, picture.channels):
            return False
        return all(
            -_MAX_PIXEL_MAGNITUDE < low < high < _MAX_PIXEL_MAGNITUDE
            for low, high in zip(self.black, self.white, strict=True)
        )

    def is_clipped_by(self, limits: tuple[float, ...]) -> bool:
        """Return whether much of the range lies outside an input's quantized range ``limits``, if it has one."""
        if not limits:
            return False
        black, white = self.range
        return min(limits[-1], white) - max(limits[0], black) < _MIN_UNCLIPPED_RANGE_FRACTION * (white - black)

    def apply(self, pictures: NDArray[np.uint8], shape: tuple[int, ...]) -> NDArray[np.float32]:
        """Return the float32 input for one picture of the input's ``shape``, or for a batch of shape (n, *shape)."""
        picture = picture_shape(shape)
        per_channel = (-1, 1, 1) if picture and picture.channels_first else (-1,)
        black = np.reshape(self.black, per_channel)
        step = (np.reshape(self.white, per_channel) - black) / 255
        values = pictures.astype(np.float32)
        values *= step.astype(np.float32)
        values += black.astype(np.float32)
        return values


def _format_values(values: tuple[float, ...]) -> str:
    return ",".join(f"{value:.4g}" for value in values)


UNKNOWN_PIXEL_RANGE: Final = Pixels()
UNIT_PIXEL_RANGE: Final = Pixels(black=(0.0,), white=(1.0,))
BYTE_PIXEL_RANGE: Final = Pixels(black=(0.0,), white=(255.0,))
COMMON_PIXEL_RANGES: Final = {
    UNIT_PIXEL_RANGE: "x / 255",
    Pixels(black=(-1.0,), white=(1.0,)): "x / 127.5 - 1",
    BYTE_PIXEL_RANGE: "x unchanged",
    Pixels(black=(-128.0,), white=(127.0,)): "x - 128",
    Pixels(black=(-2.1179, -2.0357, -1.8044), white=(2.2489, 2.4286, 2.64)): "ImageNet's mean and deviation",
}
"""Each range with the formula that an application applies to a byte ``x``."""


def ask_for_range(shape: tuple[int, ...]) -> str:
    """Return the remedy for an input with this shape whose pixel range is not known."""
    choices = []
    for pixels, formula in COMMON_PIXEL_RANGES.items():
        if pixels.fits(shape):
            choices.append(f"`{_format_values(pixels.black)} {_format_values(pixels.white)}` for {formula}")
    return (
        "Build the model with --input-range LOW HIGH (`input_range` in fleetfed.build or from_torch), as your "
        f"application scales each byte x: {', '.join(choices)}"
    )
