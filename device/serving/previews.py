"""Encode the picture or sound that lets a person label an input."""

from __future__ import annotations

import math
from numbers import Real
from typing import Final

import numpy as np
from numpy.typing import ArrayLike

from fleetfed.device.serving.example_file import Example
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.pixels import picture_shape

Preview = ArrayLike | tuple[ArrayLike, float]
MAX_SIDE_PIXELS: Final = 480


def to_arrays(preview: Preview | None) -> Example:
    """Return a ``picture`` of bytes, or a ``sound`` of 16-bit samples and its ``rate``. Raise `ConfigError`."""
    try:
        if preview is None:
            return {}
        if isinstance(preview, tuple) and len(preview) == 2 and isinstance(preview[1], Real):
            return of_sound(np.asarray(preview[0]), int(float(preview[1])))
        return of_picture(np.asarray(preview))
    except (ValueError, TypeError, OverflowError, RuntimeError) as error:
        expected = "a picture of shape (height, width) or (height, width, channels), or (samples, rate)"
        raise ConfigError(f"preview: expected {expected}") from error


def of_picture(picture: Array) -> Example:
    """Return a small picture in gray or RGB. Values that are not bytes are stretched from black to white."""
    picture = picture[0] if picture.ndim == 4 and len(picture) == 1 else picture
    if (shape := picture_shape(picture.shape)) and shape.channels_first:
        picture = np.moveaxis(picture, 0, -1)
    if picture.ndim not in (2, 3) or np.atleast_3d(picture).shape[2] > 4:
        raise ValueError("not a picture")
    step = math.ceil(max(picture.shape[:2]) / MAX_SIDE_PIXELS)
    small = np.atleast_3d(picture)[::step, ::step]
    small = small[..., : 3 if small.shape[2] >= 3 else 1]
    if small.dtype != np.uint8:
        values = np.nan_to_num(small.astype(np.float64))
        small = ((values - values.min()) * (255 / (np.ptp(values) or 1))).round().astype(np.uint8)
    return {"picture": small}


def of_sound(samples: Array, rate: int) -> Example:
    """Return a sound with one channel. Floats range from -1 to 1, and integers over their dtype."""
    values = np.nan_to_num(samples.squeeze().astype(np.float64))
    if values.ndim not in (1, 2) or not values.size or not 0 < rate < 1 << 24:
        raise ValueError("not a sound")
    if samples.dtype.kind in "iu" and samples.dtype.itemsize < 8:
        integers = np.iinfo(samples.dtype)
        values = (values - integers.min) * 2 / (integers.max - integers.min + 1) - 1
    if values.ndim == 2:
        values = values.mean(axis=int(np.argmin(values.shape)))
    return {"sound": (values / max(np.abs(values).max(), 1) * 32767).round().astype("<i2"), "rate": np.array(rate)}
