"""Convert raw labels into the targets that a model's task needs."""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.names import first_names, name_key
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable
from fleetfed.shared.data.text.numbers import DoubtError, to_float
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import (
    Array,
    ExamplesError,
    blocks,
    check_finite,
    examples_passing,
    join,
    part_of,
    reshape_examples,
)
from fleetfed.shared.model.card import ModelCard, Output, Task

_MAX_CLASSES_WITHOUT_MODEL: Final = 65_536
_AMBIGUOUS_CLASS: Final = -1
UNUSED_LABELS_NOTE: Final = "the labels are not used, because the model learns from its input alone"


class Targets:
    """Reads the labels of one data set.

    Args:
        card: the model's card. Without one, labels may be class indices, class names or other numbers, or be missing.
        output: the single output whose labels are read; None for all.

    Attributes:
        card: the model's card, or None.
        outputs: the outputs that take a target.
        objects: the classes of an object detector; None for any other model.
        is_multi_output: whether targets are named by output, because the model has several outputs.
        names: the class names. Without a model, they are collected in order of appearance.
        notes: notes for the user on labels that `fit` did not use.
        unknown_class_count: the number of labels so far that name a class that the model does not have.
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
        self.outputs = [candidate for candidate in outputs if candidate.target_shape is not None]
        self.is_multi_output = len(outputs) > 1
        self.notes: list[str] = []
        self.unknown_class_count = 0
        self._off_by_one_count = 0

        self.names: list[str] = []
        self._classes = _MAX_CLASSES_WITHOUT_MODEL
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
        return any(not (output.autoencodes or output.next_token) for output in self.outputs)

    @property
    def labels_are_classes(self) -> bool:
        """Return whether a label names a class. Otherwise, each example has one or several numbers as labels."""
        return self._output is None or self._output.task is Task.CLASSIFICATION

    def number(self, label: object, *, remedy: str = "", count: int = 1) -> float:
        """Return the class of one label, which is an integer (possibly written as ``5.0``) or a class name.

        Without a model, any other number is allowed too, and is returned unchanged. ``remedy`` replaces the advice for
        an index that is out of range. ``count`` is the number of examples with this label.

        Raises:
            ValueError: the model has no such class. The message lists its classes.
        """
        text = str(label).strip()
        # A class may have a name such as "NaN" or "2.5".
        if isinstance(label, str) and not text.isdigit() and name_key(text) in self._numbers:
            return self.number_of_name(text, count)
        try:
            value = to_float(text.replace(",", "."))
        except ValueError:
            return self.number_of_name(text, count)
        if self.card is None and math.isfinite(value):
            return value
        if value != value or not value.is_integer():
            raise ValueError(f"the label {text!r} is not an integer; labels must be class indices")
        if not 0 <= value < self._classes and value != self._ignored:
            advice = "correct it, or remove the example"
            if value == self._classes:
                self._off_by_one_count += count
                advice = "if your labels start at 1, subtract 1 from each"
            remedy = remedy or advice
            raise ValueError(f"the label {text} is not one of the model's classes (0 to {self._classes - 1}); {remedy}")
        return int(value)

    def number_of_name(self, text: str, count: int = 1) -> int:
        """Like `number`, for a label that is a name even if it looks like a number."""
        number = self._numbers.get(name_key(text))
        if number is None and text and self.card is None and len(self.names) < _MAX_CLASSES_WITHOUT_MODEL:
            number = len(self.names)
            self._numbers[name_key(text)] = number
            self.names.append(text)
        if number == _AMBIGUOUS_CLASS:
            raise ValueError(f"several of the model's classes are named {text[:40]!r}; use the class index instead")
        if number is not None:
            return number
        if not text:
            raise ValueError("the label is missing; fill it in, or remove the example")
        if self.names:
            self.unknown_class_count += count
            raise ValueError(f"the label {text[:40]!r} is not one of the model's classes: {first_names(self.names)}")
        raise ValueError(
            f"the label {text[:40]!r} is not a number, and the model has no class names; use class indices from 0 to "
            f"{self._classes - 1}, or build the model with --label-file, or with --class-name for each class"
        )

    def knows(self, name: str) -> bool:
        """Return whether a name is a class of the model. Without a model, every name is."""
        return self.card is None or name_key(name) in self._numbers

    def check_decoded(self, label: str) -> None:
        """Raise `DoubtError` if a label may be a class's name in another encoding. Otherwise it is just unknown."""
        if UNDECODABLE in label and not (self.card and all(map(str.isascii, self.names))):
            raise DoubtError(explain_undecodable(label))

    def in_order(self, columns: tuple[str, ...]) -> tuple[str, ...]:
        """Return a table's label columns. If they are named after the classes, they are in the classes' order."""
        class_numbers = [self._numbers.get(name_key(name), -1) for name in columns]
        if sorted(class_numbers) != list(range(len(self.names))):
            return columns
        return tuple(name for _, name in sorted(zip(class_numbers, columns, strict=True)))

    def fit(self, y: Array | None, examples: int, where: str) -> Array:
        """The targets of all examples.

        Args:
            y: labels along the first axis; None for none.
            examples: the number of examples.
            where: the source of the labels, for messages.

        Returns:
            Class indices or other numbers, shape (examples, *target_shape); shape (examples, 0) for none. If an example
            has several target values, they keep their dtype to save memory; see `dtype_of`. Several outputs give a
            structured array.

        Raises:
            DataError: the labels do not fit the model's task.
        """
        if y is None or not self._uses_labels(y, where):
            return np.empty((examples, 0), dtype=np.float32)
        if self.card is None and y.dtype.names:
            return y
        if self.objects:
            boxes, self.notes = box_rows.fit(y, self.objects, where)
            return boxes
        if self.is_multi_output:
            if len(self.outputs) > 1 and not y.dtype.names:
                message = f"{where}: the data has one target, but the model has the outputs"
                names = first_names([target_output.name for target_output in self.outputs])
                raise DataError(DataProblem.UNFIT, f"{message} {names}; use an .npz file with an array y_NAME for each")
            parts = {}
            for output in self.outputs:
                output_targets = Targets(self.card, output)
                try:
                    parts[output.name] = output_targets.fit(
                        part_of(y, output.name), examples, f"{where}: {output.name}"
                    )
                finally:
                    self.unknown_class_count += output_targets.unknown_class_count
            return join(parts)
        if y.dtype == object and any(isinstance(label, str) for label in y.flat):
            # pandas keeps text as objects.
            y = y.astype(str)
        if self.labels_are_classes:
            return self._as_classes(y, where)
        return self._as_numbers(y, where)

    def _uses_labels(self, y: Array, where: str) -> bool:
        """Return whether the labels are used as training targets.

        An autoencoder's labels may only mark examples, for instance as anomalies.
        """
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
        self.notes.append(UNUSED_LABELS_NOTE)
        return False

    def dtype_of(self, y: Array) -> np.dtype[Any]:
        """Return the dtype in which a model takes what `fit` returned: int32 for class indices, else float32."""
        if y.dtype.names:
            fields = [(output.name, output.target_dtype, output.target_shape) for output in self.outputs]
            return np.dtype(fields) if fields else y.dtype
        if self.card:
            are_classes = self.labels_are_classes
        else:
            are_classes = y.size > 0 and _are_class_indices(y, _MAX_CLASSES_WITHOUT_MODEL)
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
            return y if y.ndim > 1 else _to_target_dtype(y)
        if y.shape[1:] != shape or y.dtype.kind not in "iufUS":
            expected = f"class indices of shape {shape} per example" if shape else "one class index per example"
            message = f"{where}: the labels have dtype {y.dtype} and shape {y.shape}, expected {expected}"
            raise DataError(DataProblem.UNREADABLE, message)
        if y.dtype.kind in "iuf" and _are_class_indices(y, self._classes, self._ignored):
            self._check_first_class(y, where)
            return y if shape else y.astype(np.int32, copy=False)
        return self._look_up_classes(y, where)

    def _look_up_classes(self, y: Array, where: str) -> Array:
        """Convert labels with `number`, which runs once for each distinct label."""
        distinct, first_indices, inverse, counts = np.unique(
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
                    example = int(first_indices[index]) // math.prod(y.shape[1:])
                    message = f"{where}: example {example + 1}: {error}"
        if message:
            self._check_first_class(numbers[inverse], where)
            raise ExamplesError(
                DataProblem.UNFIT, message, examples_passing(numbers[inverse].reshape(y.shape), np.isfinite)
            )
        classes = numbers.astype(np.int32) if self.card else _to_target_dtype(numbers)
        return classes[inverse].reshape(y.shape)

    def _check_first_class(self, y: Array, where: str) -> None:
        """Reject labels that start at 1.

        Merely skipping the examples with the out-of-range label would leave all other examples in the wrong class.
        """
        if self._off_by_one_count > max(1, y.size / self._classes / 4) and y.all():
            problem = f"the label {self._classes} is not one of the model's classes (0 to {self._classes - 1})"
            raise DataError(DataProblem.UNFIT, f"{where}: {problem}; if your labels start at 1, subtract 1 from each")

    def _is_one_hot(self, y: Array, where: str) -> bool:
        is_valid = examples_passing(y, lambda block: _is_binary(block) & (block.sum(axis=-1, keepdims=True) == 1))
        if self.card and is_valid.any() and not is_valid.all():
            message = (
                f"{where}: example {int(np.argmin(is_valid)) + 1}: the label is not one-hot; mark exactly one class"
            )
            raise ExamplesError(DataProblem.UNFIT, message, is_valid)
        return bool(y.size and is_valid.all())

    def _as_numbers(self, y: Array, where: str) -> Array:
        """Return as many numbers for each example as the model's target has."""
        assert self._output is not None
        shape = self._output.target_shape or ()
        is_multi_label = self._output.task is Task.MULTI_LABEL
        if is_multi_label and y.ndim == 1 and y.dtype.kind == "U":
            # A class name, such as that of a directory, is the example's only label.
            y = (self._look_up_classes(y, where)[:, None] == np.arange(self._classes)).view(np.int8)
        reshaped = reshape_examples(check_finite(y, f"{where}: y"), shape)
        if reshaped is None:
            message = f"{where}: each example has labels of shape {y.shape[1:]}, but the model"
            if self._output.task is Task.CUSTOM:
                option = f"--target-shape {','.join(map(str, y.shape[1:] or (1,)))}"
                raise DataError(DataProblem.UNFIT, f"{message} was built for {shape}; build it with {option}")
            expected = "0 or 1 for each class" if is_multi_label else "one number per model output"
            remedy = f"provide {expected}. For a table, list all label columns in data.label"
            raise DataError(DataProblem.UNFIT, f"{message}'s output has shape {shape}; {remedy}")
        if not is_multi_label:
            return reshaped
        is_valid = examples_passing(reshaped, _is_binary)
        if not is_valid.all():
            first_invalid = int(np.argmin(is_valid))
            message = (
                f"{where}: example {first_invalid + 1}: "
                f"the labels {reshaped[first_invalid].ravel()[:6].tolist()} are not binary"
            )
            remedy = "use 1 for each class that the example belongs to, and 0 for all others"
            raise ExamplesError(DataProblem.UNFIT, f"{message}; {remedy}", is_valid)
        return reshaped


def _numbers_by_name(names: list[str]) -> dict[str, int]:
    """Map each name's key to its class. A list of synonyms such as "tabby, cat" also matches "tabby"."""
    by_full_name: dict[str, int] = {}
    by_first_synonym: dict[str, int] = {}
    for number, name in enumerate(names):
        for numbers, text in ((by_full_name, name), (by_first_synonym, name.partition(", ")[0])):
            key = name_key(text)
            numbers[key] = _AMBIGUOUS_CLASS if key in numbers else number
    return by_first_synonym | by_full_name


def _to_target_dtype(numbers: Array) -> Array:
    """Return numbers as int32 if they may be class indices, else as float32."""
    return numbers.astype(
        np.int32 if _are_class_indices(numbers, _MAX_CLASSES_WITHOUT_MODEL) else np.float32, copy=False
    )


def _are_class_indices(numbers: Array, limit: int, ignored: int | None = None) -> bool:
    """Return whether all numbers are integers from 0 to ``limit - 1``, or the ignored one."""

    def is_class(block: Array) -> Array:
        is_valid = (block >= 0) & (block < limit) & (block % 1 == 0)
        if ignored is not None:
            is_valid |= block == ignored
        return np.asarray(is_valid)

    with np.errstate(invalid="ignore"):
        return bool(examples_passing(numbers, is_class).all())


def _is_binary(values: Array) -> Array:
    return np.asarray((values == 0) | (values == 1))
