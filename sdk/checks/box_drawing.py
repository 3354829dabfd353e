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
_PICTURE_WIDTH_PIXELS: Final = 480
_PICTURES_PER_ROW: Final = 3
_LINE_HEIGHT_PIXELS: Final = 14


class Sample(NamedTuple):
    """One picture as the model takes it, with its labeled boxes, its detections and its device's name."""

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
    content = _arrange([_draw(sample, card) for sample in samples])
    paths = (directory / f"boxes-{number}.png" for number in itertools.count(1))
    path = next(candidate for candidate in paths if not candidate.exists())
    with path.open("xb") as file:
        file.write(content)
    return path


def _arrange(pictures: Sequence[Image]) -> bytes:
    import PIL.Image

    height = pictures[0].height
    sheet = PIL.Image.new(
        "RGB",
        (
            _PICTURE_WIDTH_PIXELS * min(len(pictures), _PICTURES_PER_ROW),
            height * math.ceil(len(pictures) / _PICTURES_PER_ROW),
        ),
    )
    for index, picture in enumerate(pictures):
        sheet.paste(picture, (index % _PICTURES_PER_ROW * _PICTURE_WIDTH_PIXELS, index // _PICTURES_PER_ROW * height))
    content = io.BytesIO()
    sheet.save(content, "PNG")
    return content.getvalue()


def _draw(sample: Sample, card: ModelCard) -> Image:
    import PIL.Image

    objects = card.objects
    assert objects is not None
    picture = PIL.Image.fromarray(_as_rgb(sample.x, card.inputs[0]))
    picture = picture.resize((_PICTURE_WIDTH_PIXELS, math.ceil(_PICTURE_WIDTH_PIXELS * picture.height / picture.width)))
    for row in sample.labels:
        _draw_box(picture, row[1:], objects.name_of(int(row[0])), is_label=True)
    for label, score, box in sample.detections:
        _draw_box(picture, box, f"{objects.name_of(label)} {score:.2f}", is_label=False)
    _draw_text(picture, (0, 0), sample.device, "white")
    return picture


def _draw_box(picture: Image, box: Array, caption: str, *, is_label: bool) -> None:
    """Draw a box. A label has a wider line and its caption above, so that it stays visible behind a detection."""
    from PIL import ImageDraw

    center = box[:2]
    half = np.abs(box[2:]) / 2
    corners = np.nan_to_num([center - half, center + half]).clip(0, 1) * picture.size
    left, top, right, bottom = corners.ravel().tolist()
    color, width, y = (LABEL_COLOR, 4, top - _LINE_HEIGHT_PIXELS) if is_label else (DETECTION_COLOR, 2, bottom)
    ImageDraw.Draw(picture).rectangle((left, top, right, bottom), outline=color, width=width)
    _draw_text(picture, (left, min(max(y, 0), picture.height - _LINE_HEIGHT_PIXELS)), caption, color)


def _draw_text(picture: Image, corner: tuple[float, float], caption: str, color: str) -> None:
    """Write on a black background, which keeps the text legible on any picture."""
    from PIL import ImageDraw

    # Pillow's fallback font has only these characters.
    text = caption.encode("latin-1", "replace").decode("latin-1")
    pen = ImageDraw.Draw(picture)
    pen.rectangle(pen.textbbox(corner, text), fill="black")
    pen.text(corner, text, fill=color)


def _as_rgb(x: Array, model_input: Input) -> Array:
    """Convert model input values back to pixels: uint8 of shape (height, width, 3)."""
    shape = picture_shape(model_input.shape)
    rule = model_input.pixel_rule
    assert shape is not None
    x = np.moveaxis(x, 0, -1) if shape.channels_first else np.atleast_3d(x)
    black, white = np.array([rule.black, rule.white] if rule and rule.is_known else [x.min(), x.max()])
    values = np.rint(255 * (x - black) / np.maximum(white - black, 1e-9)).clip(0, 255).astype(np.uint8)
    return np.broadcast_to(values[..., :3], (shape.height, shape.width, 3))
