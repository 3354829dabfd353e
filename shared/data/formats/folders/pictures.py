"""Decode picture files with Pillow, and give them one shape. Pillow is optional, so it is imported late."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.frames import PADDING_BYTE, Frame, Size
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders.decoding import Shape, most_frequent_header, required_shape
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.pixels import Fit
from fleetfed.shared.system import extras

if TYPE_CHECKING:
    from PIL.Image import Image, Resampling, Transpose
    from PIL.ImageFile import ImageFile

MAX_PIXELS: Final = 65_000_000
"""This admits a phone's photo of 64 megapixels. Pillow takes four bytes for each pixel."""
MAX_WEBP_PIXELS: Final = 17_000_000
"""Its decoder holds four copies of a picture."""
MAX_SIDE_PIXELS: Final = 65_535
_PILLOW_FORMATS: Final = ("PNG", "JPEG", "BMP", "GIF", "TIFF", "WEBP", "PPM")
"""Pillow detects formats by content, and would run an external program for some formats that are not listed here."""
_PILLOW_MODES_BY_CHANNELS: Final = {1: "L", 3: "RGB", 4: "RGBA"}
_MAX_PREVIEW_SIDE_PIXELS: Final = 64
"""Without a model, images are limited to this height and width, so that photos fit in memory."""
_BAND_PIXELS: Final = 1 << 21
"""A larger picture is converted in bands, so that it is in memory only once."""
_MAX_FULLY_DECODED_JPEG_PIXELS: Final = 17_000_000
_MIN_HALVED_JPEG_TO_RESULT_RATIO: Final = 2
"""A larger JPEG is decoded at half its size, if that is still this many times the size of the result."""
_MIN_HIGH_BYTE_OF_16_BIT_COLOR: Final = 64
"""Pillow keeps only the high byte of 16-bit color. Values of up to 14 bits stay below this."""
_MAX_16_BIT_VALUE: Final = 65_535
_DECODER_VERSION: Final = 2
"""Increase it if a file gives other pixels, so that no cache returns the earlier ones."""
_VERSIONS_BY_FIT: Final = {
    Fit.STRETCH: _DECODER_VERSION,
    Fit.CROP: (_DECODER_VERSION, "cropped"),
    Fit.PAD: (_DECODER_VERSION, "padded"),
}
"""These are part of the keys in devices' caches, so another spelling makes every device decode its pictures again."""


class Pictures:
    """Decodes images, and fits them to one shape as the model's card says.

    Attributes:
        form: the settings on which the result of `decode` depends.
        size: the width and height of that result.
    """

    def __init__(self, config: DataConfig, targets: Targets, sample: list[Path]) -> None:
        extras.require("images", "PIL", purpose="a directory of images")
        shape = required_shape(config, targets)
        if len(shape) == 2:
            shape = (*shape, 1)
        self._channels_first = (
            len(shape) == 3 and shape[0] in _PILLOW_MODES_BY_CHANNELS and shape[2] not in _PILLOW_MODES_BY_CHANNELS
        )
        if self._channels_first:
            shape = (*shape[1:], shape[0])
        self._shape: Shape = ()
        if len(shape) == 3 and shape[2] in _PILLOW_MODES_BY_CHANNELS:
            self._shape = shape
        if config.shape and not self._shape:
            raise ConfigError(f"data.shape is {list(config.shape)}. Images need [height, width, 1, 3 or 4 channels]")
        self._is_preview = targets.card is None and not config.processing and not config.shape
        self._has_high_bit_depth, height, width, channels = most_frequent_header(_header, sample, 4)
        if self._is_preview:
            height = min(height, _MAX_PREVIEW_SIDE_PIXELS)
            width = min(width, _MAX_PREVIEW_SIDE_PIXELS)
        if not self._shape:
            self._shape = height, width, channels
        self._fit = targets.card.picture_fit if targets.card else Fit.STRETCH
        self.size = self._shape[1], self._shape[0]
        version = _VERSIONS_BY_FIT[self._fit]
        self.form = self._shape, self._channels_first, self._has_high_bit_depth, self._is_preview, version

    def count(self, _: Path) -> int:
        """Return the number of examples in a file."""
        return 1

    def frame(self, path: Path) -> Frame:
        """Return where a picture lies in the result of `decode`. Raise as `upright_size`."""
        return Frame() if self._fit is Fit.STRETCH else Frame.of(upright_size(path), self.size, self._fit)

    def cover(self, x: Array, area: Array) -> Array:
        """Return a result of `decode` in which an area is gray. ``area`` is boolean, of shape (height, width)."""
        return np.where(area if self._channels_first else area[..., None], x.dtype.type(PADDING_BYTE), x)

    def decode(self, path: Path, _: int) -> dict[str, Array]:
        """Return as ``x`` a batch of one image: uint8, or float32 for gray images of more than eight bits."""
        from PIL.Image import Resampling

        height, width, channels = self._shape
        with _open(path) as image:
            # Modes I and F stay floats, because converting them to bytes would clip them at 255.
            has_high_bit_depth = image.mode[0] in "IF"
            if has_high_bit_depth != self._has_high_bit_depth:
                raise ConfigError(f"{path} has a different bit depth than the other images. Convert them to one depth")
            _load(image, path, max(height, width))
            mode = "F" if has_high_bit_depth else _PILLOW_MODES_BY_CHANNELS[channels]
            # NEAREST does not average pixels, so a preview keeps the image's pixel statistics.
            resample = Resampling.NEAREST if self._is_preview else Resampling.BILINEAR
            fitted = _fit_upright(image, mode, self.size, resample, self._fit)
        pixels = np.broadcast_to(np.asarray(fitted).reshape(1, height, width, -1), (1, *self._shape))
        if self._channels_first:
            pixels = np.moveaxis(pixels, -1, 1)
        return {"x": pixels}


def upright_size(path: Path) -> Size:
    """Return a picture's width and height after its rotation. Raise `ConfigError` or `OSError` if it is unusable."""
    with _decoding(path):
        _, height, width, _ = _header(path)
    return width, height


def read_stored(path: Path) -> Image:
    """Return an upright picture in its own mode, such as a mask with a palette. Raise as `upright_size`."""
    with _decoding(path), _open(path) as image:
        image.load()
        turn = _turn(image.getexif())
        return image.copy() if turn is None else image.transpose(turn)


@contextmanager
def _decoding(path: Path) -> Iterator[None]:
    extras.require("images", "PIL", purpose="a directory of images")
    try:
        yield
    # Pillow raises errors of any type for a corrupt file.
    except Exception as error:
        if isinstance(error, ConfigError | MemoryError) or getattr(error, "errno", None):
            raise
        raise ConfigError(f"{path} cannot be decoded: {error}. Replace or remove the file") from error


@contextmanager
def _open(path: Path) -> Iterator[ImageFile]:
    """Read a picture's header. Raise `ConfigError` if it declares too many pixels."""
    from PIL import Image, UnidentifiedImageError

    # If Pillow knows the name of a rotated TIFF, it maps the file with the wrong row length.
    with path.open("rb") as file:
        try:
            # Pillow's warning names its own limit, which is above ours.
            with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
                image = Image.open(file, formats=_PILLOW_FORMATS)
        except Image.DecompressionBombError as error:
            raise ConfigError(f"{path} is too large. Shrink it to at most {MAX_PIXELS:,} pixels") from error
        except UnidentifiedImageError as error:
            raise ValueError("it is not a picture in a supported format") from error
        with image:
            limit = MAX_WEBP_PIXELS if image.format == "WEBP" else MAX_PIXELS
            problem = f"{path} has {image.width:,} x {image.height:,} pixels"
            if math.prod(image.size) > limit:
                raise ConfigError(f"{problem}. Shrink it to at most {limit:,} pixels")
            if max(image.size) > MAX_SIDE_PIXELS:
                raise ConfigError(f"{problem}. Shrink each side to at most {MAX_SIDE_PIXELS:,} pixels")
            yield image


def _header(path: Path) -> Shape:
    """Return whether a picture has more than eight bits, and its upright height, width and channels."""
    from PIL import Image

    with _open(path) as image:
        width, height = image.size
        # Pillow rotates a TIFF by itself. The base class's `getexif` is called, because PNG's decodes the whole image.
        if image.format != "TIFF" and _swaps_axes(_turn(Image.Image.getexif(image))):
            width, height = height, width
        channels = 1 if Image.getmodebase(image.mode) == "L" else 3
        return image.mode[0] in "IF", height, width, channels


def _load(image: ImageFile, path: Path, result_side: int) -> None:
    """Decode the stored values. Raise `ConfigError` if Pillow loses most of them."""
    has_16_bit_color = False
    if image.format == "PPM" and image.tile[0].codec_name != "raw" and image.mode != "1":
        has_16_bit_color = _keep_netpbm_values(image)
    elif image.format in ("PNG", "TIFF") and image.mode[0] not in "IF":
        has_16_bit_color = any(";16" in str(tile.args) for tile in image.tile)
    half = image.width // 2, image.height // 2
    is_large = math.prod(image.size) > _MAX_FULLY_DECODED_JPEG_PIXELS
    if is_large and min(half) >= _MIN_HALVED_JPEG_TO_RESULT_RATIO * result_side:
        # Only JPEG has drafts.
        image.draft(None, half)
    image.load()
    if has_16_bit_color and np.max(image.getextrema()[:3]) < _MIN_HIGH_BYTE_OF_16_BIT_COLOR:
        raise ConfigError(
            f"{path} has 16-bit color that uses only the low bits, so it would become almost black. Scale its values "
            "to the full range, or save it with 8 bits"
        )


def _keep_netpbm_values(image: ImageFile) -> bool:
    """Stop Pillow from stretching a PGM's values of more than 8 bits to 16. Return whether a PPM has 16-bit color."""
    tile = image.tile[0]
    assert isinstance(tile.args, tuple)
    raw_mode, max_value = tile.args
    if image.mode != "I":
        return bool(max_value == _MAX_16_BIT_VALUE)
    if tile.codec_name == "ppm":
        image.tile = [tile._replace(codec_name="raw", args="I;16B")]
    else:
        image.tile = [tile._replace(args=(raw_mode, _MAX_16_BIT_VALUE))]
    return False


def _turn(tags: Mapping[int, object]) -> Transpose | None:
    """Return what makes a picture upright. `ImageOps.exif_transpose` would fail on any other tag that is faulty."""
    from PIL.ExifTags import Base
    from PIL.Image import Transpose

    turns: dict[object, Transpose] = {
        2: Transpose.FLIP_LEFT_RIGHT,
        3: Transpose.ROTATE_180,
        4: Transpose.FLIP_TOP_BOTTOM,
        5: Transpose.TRANSPOSE,
        6: Transpose.ROTATE_270,
        7: Transpose.TRANSVERSE,
        8: Transpose.ROTATE_90,
    }
    return turns.get(tags.get(Base.Orientation))


def _swaps_axes(turn: Transpose | None) -> bool:
    return turn is not None and turn.name in ("TRANSPOSE", "TRANSVERSE", "ROTATE_90", "ROTATE_270")


def _fit_upright(image: Image, mode: str, size: Size, resample: Resampling, fit: Fit) -> Image:
    turn = _turn(image.getexif())
    upright = (image.height, image.width) if _swaps_axes(turn) else image.size
    frame = Frame.of(upright, size, fit)
    if math.prod(image.size) > _BAND_PIXELS:
        width = min(round(size[0] * frame.width), max(upright[0], size[0]))
        image = _narrowed(image, mode, width, resample, is_sideways=_swaps_axes(turn))
    if turn is not None:
        image = image.transpose(turn)
    return frame.resize(_converted(image, mode), size, resample)


def _narrowed(image: Image, mode: str, width: int, resample: Resampling, *, is_sideways: bool) -> Image:
    """Stretch a picture to its upright width, band by band. Pillow's `resize` also begins with the width."""
    from PIL import Image

    if is_sideways:
        result = Image.new(mode, (image.width, width))
        step = _BAND_PIXELS // image.height
        boxes = [(left, 0, min(left + step, image.width), image.height) for left in range(0, image.width, step)]
    else:
        result = Image.new(mode, (width, image.height))
        step = _BAND_PIXELS // image.width
        boxes = [(0, top, image.width, min(top + step, image.height)) for top in range(0, image.height, step)]
    for box in boxes:
        band = _converted(image.crop(box), mode)
        result.paste(band.resize((band.width, width) if is_sideways else (width, band.height), resample), box[:2])
    return result


def _converted(image: Image, mode: str) -> Image:
    # Convert through RGBA, because Pillow warns if a direct conversion drops a palette's transparency.
    return (image.convert("RGBA") if image.mode == "P" else image).convert(mode)
