"""A model card's description of an object detector.

A *box* is four numbers: center x, center y, width and height, as fractions of the picture from 0 to 1.

- The output has the shape (candidates, 4 + classes): a box, and the probability of each class.
- A target has the shape (`MAX_LABELED_BOXES_PER_PICTURE`, 5): a class and a box, as in a YOLO label file. Rows of zeros
  pad it.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, field
from typing import Annotated, Any, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec

MAX_LABELED_BOXES_PER_PICTURE: Final = 64
"""The maximum number of labeled boxes in one picture."""
MAX_CLASSES: Final = 4096
MAX_DETECTIONS: Final = 300
MAX_GRID_SIDE_CELLS: Final = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Objects:
    """The classes of an object detector, and how its candidates become detections.

    Attributes:
        classes: the number of classes, not counting the background.
        names: the name of each class; empty if the classes have no names.
        trained: the sorted indices of the classes that learn. Every object of these classes must be labeled.
        trains_hidden_layers: whether the layers that all classes share are trained too.
        threshold: the minimum score at which the application uses a detection.
        most_detections: the maximum number of detections per picture.
        min_score: candidates below this score are always dropped, whatever ``threshold`` is.
        most_overlap: the intersection over union above which a better detection suppresses another.
        suppresses_across_classes: whether a detection also suppresses overlapping detections of other classes.
        has_objectness: whether a class's score is its probability times an objectness that all classes share, as in
            YOLOv5.
        grid: the rows and columns of a FOMO, whose candidates are cells; empty for other detectors. Touching cells of a
            class make one detection, and only its center counts.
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
    has_objectness: bool = field(default=False, metadata=codec.MUST_UNDERSTAND)
    grid: Annotated[tuple[Annotated[int, Range(2, MAX_GRID_SIDE_CELLS)], ...], Length(0, 2)] = field(
        default=(), metadata=codec.MUST_UNDERSTAND
    )

    def name_of(self, number: int) -> str:
        """Return a class's name, or else its index."""
        return self.names[number] if self.names else str(number)

    def as_dict(self) -> dict[str, Any]:
        """Return the fields for ``model.json``. An application with an older FleetFed rejects fields that it lacks."""
        return {name: value for name, value in asdict(self).items() if value or name not in ("has_objectness", "grid")}

    def fits(self, shape: tuple[int, ...]) -> bool:
        """Return whether the fields agree with each other, and with the shape of an output."""
        if self.grid and (len(self.grid) != 2 or self.has_objectness or shape[:1] != (math.prod(self.grid),)):
            return False
        is_ordered = list(self.trained) == sorted(set(self.trained)) and self.trained[-1] < self.classes
        return is_ordered and len(self.names) in (0, self.classes) and shape[1:] == (4 + self.classes,)
