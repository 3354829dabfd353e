"""The options of an import."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fleetfed.models.assembly.built import DEFAULT_BATCH_SIZE, InputRange, check_options
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.start import Start

_IMPORTABLE_TASKS = (Task.CLASSIFICATION, Task.MULTI_LABEL, Task.REGRESSION, Task.RECONSTRUCTION)
_MAX_CLASSES = 65_536


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportOptions:
    """What to train in an ordinary .tflite, and how to describe it.

    Attributes:
        examples: inputs like those that the model was trained on, as a path or as arrays. They restore batch
            normalization. None if there are none.
        rehearse: whether the examples go into the trainable file, so that devices rehearse them.
        nearby_labels: a label file that names the classes if nothing else does, or None.
        last_layers: the number of final layers to train. 0 means all layers, or one with ``add_classes``. For an object
            detector, layers are counted per branch, and 0 means one.
        train_classes: the classes of an object detector that learn, by name or index.
        threshold: the confidence at which an object detector is scored; None for its family's usual one.
        classes: the number of classes of a new head; 0 to keep the head.
        add_classes: the number of classes to append to the head. The existing classes keep their weights.
        outputs: the tensors to use as outputs, by name or index; empty for the file's own outputs.
        card: the file's card if it is an inference-only export, else None. Its inputs and class names are reused.
        fit: a `Fit`; empty to pad for a YOLO, to crop for a FOMO, and otherwise to stretch.
        batch_size: the examples in one training step; 0 for the default.
        name, class_names, objective, y, clip, frozen, input_range, input_unit, columns, sample_rate, start: as for
            `fleetfed.models.builder.build`.

    Raises:
        ConfigError: an option is out of range, or contradicts another.
    """

    name: str
    examples: Any = None
    rehearse: bool = False
    nearby_labels: Path | None = None
    last_layers: int = 0
    train_classes: Sequence[str] = ()
    threshold: float | None = None
    classes: int = 0
    add_classes: int = 0
    outputs: Sequence[str] = ()
    card: ModelCard | None = None
    batch_size: int = 0
    class_names: Sequence[str] = ()
    objective: str = ""
    y: Any = None
    clip: bool = False
    frozen: str = "float32"
    input_range: InputRange | None = None
    input_unit: str = ""
    columns: Sequence[str] = ()
    sample_rate: int = 0
    start: str = ""
    fit: str = ""

    def __post_init__(self) -> None:
        check_options(self.batch_size or DEFAULT_BATCH_SIZE, self.frozen, self.input_range)
        if self.objective and self.objective not in _IMPORTABLE_TASKS:
            raise ConfigError(f"`objective` must be one of {', '.join(_IMPORTABLE_TASKS)}, not {self.objective!r}")
        if self.last_layers < 0:
            raise ConfigError(f"`last_layers` must not be negative, got {self.last_layers}")
        if self.threshold is not None and not 0 < self.threshold < 1:
            raise ConfigError(f"`threshold` must be above 0 and below 1, got {self.threshold}")
        if self.classes and not 2 <= self.classes <= _MAX_CLASSES:
            raise ConfigError(f"`classes` must be between 2 and {_MAX_CLASSES:,}, not {self.classes}")
        if not 0 <= self.add_classes <= _MAX_CLASSES:
            raise ConfigError(f"`add_classes` must be between 0 and {_MAX_CLASSES:,}, not {self.add_classes}")
        if self.classes and self.add_classes:
            raise ConfigError("`classes` replaces the head and `add_classes` keeps it. Use only one of them")
        if Start.parse(self.start) and self.has_new_head:
            raise ConfigError("`classes` and `add_classes` decide how the head starts. Omit `start`")
        if self.rehearse and self.examples is None:
            raise ConfigError("`rehearse` needs `examples`. Pass inputs like the model's original training data")
        if self.rehearse and self.classes:
            raise ConfigError("`classes` replaces the head, so the original's answers do not apply. Omit `rehearse`")
        if self.has_new_head and self.objective in (Task.REGRESSION, Task.RECONSTRUCTION):
            raise ConfigError(f"a head with classes cannot have the objective {self.objective}. Omit `objective`")

    @property
    def has_new_head(self) -> bool:
        """Whether the last layer is replaced or gets more classes."""
        return bool(self.classes or self.add_classes)
