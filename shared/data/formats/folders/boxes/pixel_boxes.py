"""Boxes that have a class name, and their left edge, top edge, width and height in pixels."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, NamedTuple

from fleetfed.shared.data.fitting.frames import Size

_BOX_KEYS: Final = ("x", "y", "width", "height")


class PixelBoxes(NamedTuple):
    """One picture's boxes.

    Attributes:
        source: the file that lists them.
        boxes: for each box, a dict with the keys ``label``, ``x``, ``y``, ``width`` and ``height``. It is not checked.
        size: the size in which the picture was labeled; zeros if the file does not say.
    """

    source: Path
    boxes: Any
    size: tuple[float, float] = (0, 0)

    def names(self) -> set[str]:
        """Return the class names, as far as they can be read."""
        boxes = self.boxes if isinstance(self.boxes, list) else ()
        return {box["label"] for box in boxes if isinstance(box, dict) and isinstance(box.get("label"), str)}

    def parse(self, picture: Size) -> list[tuple[str, list[float]]]:
        """Return each box's name, and its center and size in fractions. Raise `ValueError` with the remedy."""
        if not isinstance(self.boxes, list):
            raise ValueError(f"expected a list of boxes, found {self.boxes!r:.60}. Use [] for a picture without any")
        if self.size == picture[::-1] != picture:
            raise ValueError("the picture was labeled on its side. Remove its EXIF rotation, or label it again")
        return [_parse_box(box, self.size if min(self.size) >= 1 else picture) for box in self.boxes]


def _parse_box(box: Any, picture: tuple[float, float]) -> tuple[str, list[float]]:
    """Return a listed box's class name, and its center and size as fractions of a picture's width and height.

    Raises:
        ValueError: it is not a box of that picture. The message has the remedy.
    """
    values: list[Any] = [box.get(key) for key in _BOX_KEYS] if isinstance(box, dict) else []
    are_numbers = values and all(type(value) in (int, float) and abs(value) < 1e9 for value in values)
    if not (are_numbers and isinstance(box.get("label"), str)):
        raise ValueError(f"expected a label and the numbers {', '.join(_BOX_KEYS)}, found {box!r:.80}. Correct the box")
    x, y, width, height = (float(box[key]) for key in _BOX_KEYS)
    described = f"the box at ({x:g}, {y:g}) of {width:g} x {height:g} pixels"
    if min(width, height) < 1:
        raise ValueError(f"{described} is smaller than a pixel. Give its size in pixels, or remove it")
    fractions = [
        value / side for value, side in zip((x + width / 2, y + height / 2, width, height), picture * 2, strict=True)
    ]
    if not all(0 <= center <= 1 for center in fractions[:2]) or max(fractions[2:]) >= 2:
        raise ValueError(
            f"{described} is not within the picture of {picture[0]:g} x {picture[1]:g}. Use the pictures in the size "
            "in which they were labeled"
        )
    return box["label"].strip(), fractions
