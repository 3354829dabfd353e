"""Give a picture and its boxes the size of a model's input. Training, scoring and applications all use this.

A size is a width and a height, as in Pillow. Pillow is optional, so it is imported late.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.pixels import Fit, PictureShape
from fleetfed.shared.system import extras

if TYPE_CHECKING:
    from PIL.Image import Image, Resampling

Size = tuple[int, int]
PADDING_BYTE: Final = 114
"""The gray of YOLO's tools."""


class Frame(NamedTuple):
    """Where a whole picture lies, in fractions of the input. A cropped picture extends beyond the input."""

    left: float = 0.0
    top: float = 0.0
    width: float = 1.0
    height: float = 1.0

    @classmethod
    def of(cls, picture: Size, size: Size, fit: Fit) -> Frame:
        """Return the frame of a picture in an input of this size."""
        ratio = picture[0] * size[1] / (picture[1] * size[0])
        if fit is Fit.CROP:
            width, height = max(ratio, 1.0), max(1 / ratio, 1.0)
            return cls((1 - width) / 2, (1 - height) / 2, width, height)
        if fit is Fit.PAD:
            inner = np.maximum(np.round(np.minimum([ratio, 1 / ratio], 1) * size), 1)
            return cls(*((size - inner) // 2 / size).tolist(), *(inner / size).tolist())
        return cls()

    def resize(self, image: Image, size: Size, resample: Resampling, padding: int = PADDING_BYTE) -> Image:
        """Return the input for a picture."""
        from PIL import Image

        if self.width < 1 or self.height < 1:
            left, top, width, height = (round(share * side) for share, side in zip(self, size * 2, strict=True))
            bands = len(image.getbands())
            padded = Image.new(image.mode, size, (padding, padding, padding, 255)[:bands] if bands > 1 else padding)
            padded.paste(image.resize((width, height), resample), (left, top))
            return padded
        x, y = (1 - 1 / self.width) / 2 * image.width, (1 - 1 / self.height) / 2 * image.height
        return image.resize(size, resample, (x, y, image.width - x, image.height - y))

    def to_input(self, boxes: Array) -> Array:
        """Convert boxes of shape (k, 4) from fractions of the picture to fractions of the input."""
        converted: Array = boxes * (self[2:] * 2) + (*self[:2], 0, 0)
        return converted

    def to_picture(self, boxes: Array) -> Array:
        """Undo `to_input`."""
        converted: Array = (boxes - (*self[:2], 0, 0)) / (self[2:] * 2)
        return converted


def fit_array(pictures: Array, shape: PictureShape, fit: Fit) -> tuple[Array, Frame]:
    """Resize uint8 pictures of shape (n, ...), whose axes have the order of the input's. Also return their frame."""
    extras.require("images", "PIL", purpose="a picture of another size than the model's input")
    from PIL import Image

    axis = 1 if shape.channels_first else -1
    pictures = np.moveaxis(pictures, axis, -1)
    size = shape.width, shape.height
    frame = Frame.of((pictures.shape[2], pictures.shape[1]), size, fit)
    images = (Image.fromarray(picture[..., 0] if shape.channels == 1 else picture) for picture in pictures)
    resized = np.stack(
        [np.atleast_3d(np.asarray(frame.resize(each, size, Image.Resampling.BILINEAR))) for each in images]
    )
    return np.moveaxis(resized, -1, axis), frame
