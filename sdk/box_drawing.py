"""Draw labels and detections on pictures as an object detector sees them, so that a wrong format is obvious."""

from __future__ import annotations

import io
import itertools
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import Input, ModelCard
from fleetfed.shared.model.pixels import picture_shape
from fleetfed.shared.system import extras

if TYPE_CHECKING:
    from PIL.Image import Image

LABEL_COLOR: Final = "lime"
DETECTION_COLOR: Final = "red"
_WIDTH: Final = 480
_COLUMNS: Final = 3
_LINE_HEIGHT: Final = 14


class Sample(NamedTuple):
    """One picture as the model takes it, the rows of its target, its detections, and its device's name."""

    x: Array
    labels: Array
    detections: Array
    device: str = ""


def save_drawing(samples: Sequence[Sample], card: ModelCard, directory: Path) -> Path:
    """Draw the samples into a new PNG file, and return its path. No file is overwritten.

    Raises:
        ConfigError: Pillow is not installed.
        OSError: the file cannot be written.
    """
    extras.require("images", "PIL", purpose="drawing boxes")
    content = _arrange([_draw(each, card) for each in samples])
    paths = (directory / f"boxes-{number}.png" for number in itertools.count(1))
    path = next(each for each in paths if not each.exists())
    with path.open("xb") as file:
        file.write(content)
    return path


def _arrange(pictures: Sequence[Image]) -> bytes:
    import PIL.Image

    height = pictures[0].height
    sheet = PIL.Image.new("RGB", (_WIDTH * min(len(pictures), _COLUMNS), height * math.ceil(len(pictures) / _COLUMNS)))
    for at, picture in enumerate(pictures):
        sheet.paste(picture, (at % _COLUMNS * _WIDTH, at // _COLUMNS * height))
    content = io.BytesIO()
    sheet.save(content, "PNG")
    return content.getvalue()


def _draw(sample: Sample, card: ModelCard) -> Image:
    import PIL.Image

    objects = card.objects
    assert objects is not None
    picture = PIL.Image.fromarray(_as_rgb(sample.x, card.inputs[0]))
    picture = picture.resize((_WIDTH, math.ceil(_WIDTH * picture.height / picture.width)))
    for row in sample.labels:
        _draw_box(picture, row[1:], objects.name_of(int(row[0])), is_label=True)
    for label, score, box in sample.detections:
        _draw_box(picture, box, f"{objects.name_of(label)} {score:.2f}", is_label=False)
    _write(picture, (0, 0), sample.device, "white")
    return picture


def _draw_box(picture: Image, box: Array, caption: str, *, is_label: bool) -> None:
    """A label is wider than a detection and has its caption above, so that both show where they coincide."""
    from PIL import ImageDraw

    center = box[:2]
    half = np.abs(box[2:]) / 2
    corners = np.nan_to_num([center - half, center + half]).clip(0, 1) * picture.size
    left, top, right, bottom = corners.ravel().tolist()
    color, width, y = (LABEL_COLOR, 4, top - _LINE_HEIGHT) if is_label else (DETECTION_COLOR, 2, bottom)
    ImageDraw.Draw(picture).rectangle((left, top, right, bottom), outline=color, width=width)
    _write(picture, (left, min(max(y, 0), picture.height - _LINE_HEIGHT)), caption, color)


def _write(picture: Image, corner: tuple[float, float], caption: str, color: str) -> None:
    """Write on a black background, which keeps the text legible on any picture."""
    from PIL import ImageDraw

    # Pillow's fallback font has only these characters.
    text = caption.encode("latin-1", "replace").decode("latin-1")
    pen = ImageDraw.Draw(picture)
    pen.rectangle(pen.textbbox(corner, text), fill="black")
    pen.text(corner, text, fill=color)


def _as_rgb(x: Array, described: Input) -> Array:
    """Undo the pixel rule, and return uint8 of shape (height, width, 3)."""
    shape = picture_shape(described.shape)
    rule = described.pixel_rule
    assert shape is not None
    x = np.moveaxis(x, 0, -1) if shape.channels_first else np.atleast_3d(x)
    black, white = np.array([rule.black, rule.white] if rule and rule.is_known else [x.min(), x.max()])
    values = np.rint(255 * (x - black) / np.maximum(white - black, 1e-9)).clip(0, 255).astype(np.uint8)
    return np.broadcast_to(values[..., :3], (shape.height, shape.width, 3))
