"""Convert raw labels into the targets that a model's task needs."""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np

from fleetfed.shared.data import box_rows
from fleetfed.shared.data.text_table import first_names
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import (
    Array,
    ExamplesError,
    blocks,
    check_finite,
    join,
    part_of,
    passes,
    reshape_examples,
)
from fleetfed.shared.model.card import ModelCard, Output, Task

_MAX_LABELS: Final = 65_536
"""Classes that labels may have while there is no model."""
_AMBIGUOUS: Final = -1
UNUSED_LABELS: Final = "the labels are not used, because the model learns from its input alone"


class Targets:
    """Reads the labels of one data set.

    Args:
        card: the model's card. Without one, labels may be class indices, class names or other numbers, or be missing.
        output: the one output whose labels are read; None for all.

    Attributes:
        card: the same.
        outputs: the outputs that take a target.
        objects: the classes of an object detector; None for any other model.
        several: whether targets are named by output, because the model has several outputs.
        names: the class names. Without a model, they are collected in order of appearance.
        notes: notes for the user on labels that `fit` did not use.
        of_new_classes: the number of labels so far that are names, but not those of the model's classes.
    """

    def __init__(self, card: ModelCard | None = None, output: Output | None = None) -> None:
        self.card = card
        self._output = output
        outputs: tuple[Output, ...] = ()
        if output is not None:
            outputs = (output,)
        elif card is not None:
            self._output = card.output
            outputs = card.outputs
        self.outputs = [each for each in outputs if each.target_shape is not None]
        self.several = len(outputs) > 1
        self.notes: list[str] = []
        self.of_new_classes = 0
        self._one_too_high = 0

        self.names: list[str] = []
        self._classes = _MAX_LABELS
        self._ignored: int | None = None
        if self._output is not None:
            self.names = list(self._output.class_names)
            self._classes = self._output.classes
            self._ignored = self._output.ignore_class
        self.objects = card.objects if card else None
        if self.objects:
            self.names = list(self.objects.names)
            self._classes = self.objects.classes
        self._numbers = _numbers_by_name(self.names)

    @property
    def needed(self) -> bool:
        """Return whether examples need labels."""
        return any(not (each.autoencodes or each.next_token) for each in self.outputs)

    @property
    def of_classes(self) -> bool:
        """Return whether a label names a class; else labels are numbers, one or several for each example."""
        return self._output is None or self._output.task is Task.CLASSIFICATION

    def number(self, label: object, *, remedy: str = "", count: int = 1) -> float:
        """Return the class of one label: an integer, also as ``5.0``, or a class's name.

        Without a model it may be any other number too, which is returned as it is. ``remedy`` replaces the advice for
        an index that is out of range. ``count`` is the number of examples with this label.

        Raises:
            ValueError: the model has no such class. The message lists its classes.
        """
        text = str(label).strip()
        # A class may have a name such as "NaN" or "2.5".
        if isinstance(label, str) and not text.isdigit() and text.casefold() in self._numbers:
            return self.named(text, count)
        try:
            value = float(text.replace(",", "."))
        except ValueError:
            return self.named(text, count)
        if self.card is None and math.isfinite(value):
            return value
        if value != value or not value.is_integer():
            raise ValueError(f"the label {text!r} is not an integer; labels must be class indices")
        if not 0 <= value < self._classes and value != self._ignored:
            advice = "correct it, or remove the example"
            if value == self._classes:
                self._one_too_high += count
                advice = "if your labels start at 1, subtract 1 from each"
            remedy = remedy or advice
            raise ValueError(f"the label {text} is not one of the model's classes (0 to {self._classes - 1}); {remedy}")
        return int(value)

    def named(self, text: str, count: int = 1) -> int:
        """Like `number`, for a label that is a name even if it looks like a number."""
        number = self._numbers.get(text.casefold())
        if number is None and text and self.card is None and len(self.names) < _MAX_LABELS:
            number = len(self.names)
            self._numbers[text.casefold()] = number
            self.names.append(text)
        if number == _AMBIGUOUS:
            raise ValueError(f"several of the model's classes are named {text[:40]!r}; use the class index instead")
        if number is not None:
            return number
        if not text:
            raise ValueError("the label is missing; fill it in, or remove the example")
        if self.names:
            self.of_new_classes += count
            raise ValueError(f"the label {text[:40]!r} is not one of the model's classes: {first_names(self.names)}")
        raise ValueError(
            f"the label {text[:40]!r} is not a number, and the model has no class names; use class indices from 0 to "
            f"{self._classes - 1}, or build the model with --label-file, or with --class-name for each class"
        )

    def in_order(self, columns: tuple[str, ...]) -> tuple[str, ...]:
        """Return the columns of a table that hold the labels; in the order of the classes if they have their names."""
        places = [self._numbers.get(name.strip().casefold(), -1) for name in columns]
        if sorted(places) != list(range(len(self.names))):
            return columns
        return tuple(name for _, name in sorted(zip(places, columns, strict=True)))

    def fit(self, y: Array | None, examples: int, where: str) -> Array:
        """The targets of all examples.

        Args:
            y: labels along the first axis; None for none.
            examples: how many there are.
            where: the source of the labels, for messages.

        Returns:
            Class indices or other numbers, shape (examples, *target_shape); shape (examples, 0) for none. Targets with
            several values each keep their dtype, since they may be as large as the examples; see `dtype_of`. Those
            of several outputs are a structured array.

        Raises:
            DataError: the labels do not fit the model's task.
        """
        if y is None or not self._uses(y, where):
            return np.empty((examples, 0), dtype=np.float32)
        if self.card is None and y.dtype.names:
            return y
        if self.objects:
            boxes, self.notes = box_rows.fit(y, self.objects, where)
            return boxes
        if self.several:
            if len(self.outputs) > 1 and not y.dtype.names:
                message = f"{where}: the data has one target, but the model has the outputs"
                names = first_names([each.name for each in self.outputs])
                raise DataError(DataProblem.UNFIT, f"{message} {names}; use an .npz file with an array y_NAME for each")
            parts = {}
            for output in self.outputs:
                own = Targets(self.card, output)
                try:
                    parts[output.name] = own.fit(part_of(y, output.name), examples, f"{where}: {output.name}")
                finally:
                    self.of_new_classes += own.of_new_classes
            return join(parts)
        if y.dtype == object and any(isinstance(each, str) for each in y.flat):
            # pandas keeps text as objects.
            y = y.astype(str)
        if self.of_classes:
            return self._as_classes(y, where)
        return self._as_numbers(y, where)

    def _uses(self, y: Array, where: str) -> bool:
        """Return whether labels are targets. Those of an autoencoder may only mark the examples, such as anomalies."""
        if self._output is None or self.needed:
            return True
        if self.outputs and y[:1].size > 1:
            return True
        if self._output.task is Task.RECONSTRUCTION and y.shape[1:] == self._output.shape:
            message = (
                f"{where}: the data has targets with the shape of the model's output, but the model is an autoencoder"
            )
            remedy = "omit the targets if they equal the inputs, or build the model with --objective regression"
            raise DataError(DataProblem.UNFIT, f"{message}; {remedy}")
        self.notes.append(UNUSED_LABELS)
        return False

    def dtype_of(self, y: Array) -> np.dtype[Any]:
        """Return the dtype in which a model takes what `fit` returned: int32 for class indices, else float32."""
        if y.dtype.names:
            fields = [(each.name, each.target_dtype, each.target_shape) for each in self.outputs]
            return np.dtype(fields) if fields else y.dtype
        if self.card:
            are_classes = self.of_classes
        else:
            are_classes = y.size > 0 and _are_below(y, _MAX_LABELS)
        return np.dtype(np.int32 if are_classes else np.float32)

    def _as_classes(self, y: Array, where: str) -> Array:
        """Convert numbers, class names or one-hot columns to class indices."""
        shape: tuple[int, ...] = ()
        if self._output and self._output.target_shape:
            shape = self._output.target_shape
        if y.ndim == len(shape) + 2 and y.shape[-1] == 1:
            y = y[..., 0]
        elif y.ndim == len(shape) + 2 and y.dtype.kind in "biuf" and self._is_one_hot(y, where):
            index_type = np.min_scalar_type(y.shape[-1])
            y = np.concatenate([block.argmax(axis=-1).astype(index_type) for block in blocks(y)])
        if y.dtype.kind == "b":
            y = y.view(np.int8)
        if self.card is None and y.dtype.kind in "iuf":
            y = check_finite(y, f"{where}: y")
            return y if y.ndim > 1 else _packed(y)
        if y.shape[1:] != shape or y.dtype.kind not in "iufUS":
            wanted = f"class indices of shape {shape} per example" if shape else "one class index per example"
            message = f"{where}: the labels have dtype {y.dtype} and shape {y.shape}, expected {wanted}"
            raise DataError(DataProblem.UNREADABLE, message)
        if y.dtype.kind in "iuf" and _are_below(y, self._classes, self._ignored):
            self._check_first_class(y, where)
            return y if shape else y.astype(np.int32, copy=False)
        return self._look_up_classes(y, where)

    def _look_up_classes(self, y: Array, where: str) -> Array:
        """Convert labels with `number`, which runs once for each distinct label."""
        distinct, first, places, counts = np.unique(
            y.ravel(), return_index=True, return_inverse=True, return_counts=True
        )
        numbers = np.full(len(distinct), np.nan)
        message = ""
        for index, label in enumerate(distinct):
            text = label.decode("utf-8", "replace") if isinstance(label, bytes) else label
            try:
                numbers[index] = self.number(text, count=counts[index])
            except ValueError as error:
                if not message:
                    example = int(first[index]) // math.prod(y.shape[1:])
                    message = f"{where}: example {example + 1}: {error}"
        if message:
            self._check_first_class(numbers[places], where)
            raise ExamplesError(DataProblem.UNFIT, message, passes(numbers[places].reshape(y.shape), np.isfinite))
        classes = numbers.astype(np.int32) if self.card else _packed(numbers)
        return classes[places].reshape(y.shape)

    def _check_first_class(self, y: Array, where: str) -> None:
        """Reject labels that start at 1. Skipping the highest would leave all other examples in a wrong class."""
        if self._one_too_high > max(1, y.size / self._classes / 4) and y.all():
            found = f"the label {self._classes} is not one of the model's classes (0 to {self._classes - 1})"
            raise DataError(DataProblem.UNFIT, f"{where}: {found}; if your labels start at 1, subtract 1 from each")

    def _is_one_hot(self, y: Array, where: str) -> bool:
        good = passes(y, lambda block: _is_binary(block) & (block.sum(axis=-1, keepdims=True) == 1))
        if self.card and good.any() and not good.all():
            message = f"{where}: example {int(np.argmin(good)) + 1}: the label is not one-hot; mark exactly one class"
            raise ExamplesError(DataProblem.UNFIT, message, good)
        return bool(y.size and good.all())

    def _as_numbers(self, y: Array, where: str) -> Array:
        """Return as many numbers for each example as the model's target has."""
        assert self._output is not None
        shape = self._output.target_shape or ()
        several = self._output.task is Task.MULTI_LABEL
        if several and y.ndim == 1 and y.dtype.kind == "U":
            # A class name, such as that of a directory, is the example's only label.
            y = (self._look_up_classes(y, where)[:, None] == np.arange(self._classes)).view(np.int8)
        found = reshape_examples(check_finite(y, f"{where}: y"), shape)
        if found is None:
            message = f"{where}: each example has labels of shape {y.shape[1:]}, but the model"
            if self._output.task is Task.CUSTOM:
                option = f"--target-shape {','.join(map(str, y.shape[1:] or (1,)))}"
                raise DataError(DataProblem.UNFIT, f"{message} was built for {shape}; build it with {option}")
            wanted = "0 or 1 for each class" if several else "one number per model output"
            remedy = f"provide {wanted}. For a table, list all label columns in data.label"
            raise DataError(DataProblem.UNFIT, f"{message}'s output has shape {shape}; {remedy}")
        if not several:
            return found
        good = passes(found, _is_binary)
        if not good.all():
            wrong = int(np.argmin(good))
            message = f"{where}: example {wrong + 1}: the labels {found[wrong].ravel()[:6].tolist()} are not binary"
            remedy = "use 1 for each class that the example belongs to, and 0 for all others"
            raise ExamplesError(DataProblem.UNFIT, f"{message}; {remedy}", good)
        return found


def _numbers_by_name(names: list[str]) -> dict[str, int]:
    """Return the class of each name in lower case. A list of synonyms such as "tabby, cat" also goes by its first."""
    whole: dict[str, int] = {}
    first: dict[str, int] = {}
    for number, name in enumerate(names):
        for known, text in ((whole, name), (first, name.partition(", ")[0])):
            key = text.strip().casefold()
            known[key] = _AMBIGUOUS if key in known else number
    return first | whole


def _packed(numbers: Array) -> Array:
    """Return numbers as int32 if they may be class indices, else as float32."""
    return numbers.astype(np.int32 if _are_below(numbers, _MAX_LABELS) else np.float32, copy=False)


def _are_below(numbers: Array, limit: int, ignored: int | None = None) -> bool:
    """Return whether all numbers are integers from 0 to ``limit - 1``, or the ignored one."""

    def is_class(block: Array) -> Array:
        is_valid = (block >= 0) & (block < limit) & (block % 1 == 0)
        if ignored is not None:
            is_valid |= block == ignored
        return np.asarray(is_valid)

    with np.errstate(invalid="ignore"):
        return bool(passes(numbers, is_class).all())


def _is_binary(values: Array) -> Array:
    return np.asarray((values == 0) | (values == 1))
