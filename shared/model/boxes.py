"""A model card's description of an object detector.

A *box* is its center x, its center y, its width and its height, as fractions of the picture from 0 to 1.

- The output has the shape (candidates, 4 + classes): a box, and the probability of each class.
- A target has the shape (`MAX_BOXES`, 5): a class and a box, as in a YOLO label file. Rows of zeros pad it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range

MAX_BOXES: Final = 64
"""The limit on the labeled boxes of one picture."""
MAX_CLASSES: Final = 4096
MAX_DETECTIONS: Final = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Objects:
    """The classes of an object detector, and how its candidates become detections.

    Attributes:
        classes: their number, without a class for the background.
        names: one per class, or none at all.
        trained: the classes that learn, in order. The fleet labels all their objects.
        trains_hidden_layers: whether layers that all classes share learn too.
        threshold: the confidence from which the application uses a detection.
        most_detections, min_score: the limits on a picture's detections.
        most_overlap: the intersection over union above which a better detection suppresses another.
        suppresses_across_classes: whether it also suppresses those of other classes.
    """

    classes: Annotated[int, Range(1, MAX_CLASSES)]
    names: Annotated[tuple[Annotated[str, Length(0, 100)], ...], Length(0, MAX_CLASSES)] = ()
    trained: Annotated[tuple[Annotated[int, Range(0, MAX_CLASSES - 1)], ...], Length(1, MAX_CLASSES)]
    trains_hidden_layers: bool = False
    threshold: Annotated[float, Range(0.0, 1.0)] = 0.5
    most_detections: Annotated[int, Range(1, MAX_DETECTIONS)] = 100
    min_score: Annotated[float, Range(0.0, 1.0)] = 0.001
    most_overlap: Annotated[float, Range(0.0, 1.0)] = 0.5
    suppresses_across_classes: bool = False

    def name_of(self, number: int) -> str:
        """Return a class's name, or else its number."""
        return self.names[number] if self.names else str(number)

    def fits(self, shape: tuple[int, ...]) -> bool:
        """Return whether the fields agree with each other, and with the shape of an output."""
        is_ordered = list(self.trained) == sorted(set(self.trained)) and self.trained[-1] < self.classes
        return is_ordered and len(self.names) in (0, self.classes) and shape[1:] == (4 + self.classes,)
