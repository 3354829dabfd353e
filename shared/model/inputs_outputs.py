"""The inputs and outputs of a model, as its card describes them. `fleetfed.shared.model.card` exports them too."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.boxes import MAX_LABELED_BOXES_PER_PICTURE, Objects
from fleetfed.shared.model.pixels import BYTE_PIXEL_RANGE, UNIT_PIXEL_RANGE, Fit, Pixels, picture_shape
from fleetfed.shared.model.table import FLOAT32, INT32
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.metric import Metric

_MAX_INPUT_COLUMNS = 4096
MAX_SAMPLE_RATE = 10_000_000
CardText = Annotated[str, Length(0, 100)]
_Size = Annotated[int, Range(1, 1 << 24)]
_Shape = Annotated[tuple[_Size, ...], Length(0, 5)]


class Task(StrEnum):
    """The kind of task that a model learns. It determines the targets and the metric."""

    CLASSIFICATION = "classification"
    """One of several classes. A target is a class index, even if the model has a single sigmoid."""
    MULTI_LABEL = "multi_label"
    """Any number of the classes; a target holds 0 or 1 for each."""
    REGRESSION = "regression"
    """Numbers; a target has the shape of the output."""
    RECONSTRUCTION = "reconstruction"
    """The input itself, as in an autoencoder. Examples need no target."""
    OBJECT_DETECTION = "object_detection"
    """Boxes and their classes in a picture; see `fleetfed.shared.model.boxes`."""
    CUSTOM = "custom"
    """Defined by a custom loss. A target holds numbers in any shape."""
    NONE = "none"
    """Nothing: the output has no loss, and examples need no target for it."""


class Scaling(StrEnum):
    """What a model does with the values of an input before its first layer with weights."""

    NONE = "none"
    """Little or nothing: the model needs values around 1."""
    RAW = "raw"
    """The model takes large raw values, such as pixels from 0 to 255, and scales them down itself."""
    OTHER = "other"
    """The model normalizes the values in another way."""
    DEVICE = "device"
    """Nothing: each device first standardizes the values with its own machines' statistics, which stay on the
    device."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Input:
    """One input of a model.

    Attributes:
        name: the input's name in the model. Data with several inputs uses this name too.
        shape: the shape of one example, without the batch axis.
        dtype: ``float32``, or ``int32`` for tokens and categories.
        range: the smallest and largest value of typical examples; empty if it is unknown.
        unit: the unit of the values, for display, such as ``g``.
        scaling: what the model does with the values.
        columns: names of the table columns that hold the values, in order; empty if they are unknown.
        mean, std: constants with which the file standardizes each position of the last axis; empty if it does not.
            A forecaster subtracts the window's last row instead of the mean.
        pixels: the values of black and white in a picture, if ``range`` and ``scaling`` do not give them.
        infers_pixels: whether ``pixels`` comes from an imported file, and not from the user.
        quantized_range: the range that an imported file's quantized input can hold, or the 8-bit copy of a picture.
        quantized_dtype: the dtype of the integers that the imported file takes for that range; empty for a copy.
        sample_rate: the samples per second of the sound that the input takes; 0 if it is unknown.
        fit: how pictures get the input's size, if not by the default of `ModelCard.picture_fit`.
    """

    name: Annotated[str, Length(1, 100)] = "x"
    shape: Annotated[tuple[_Size, ...], Length(1, 5)]
    dtype: CardText = FLOAT32
    range: Annotated[tuple[float, ...], Length(0, 2)] = ()
    unit: CardText = ""
    scaling: Scaling = Scaling.NONE
    columns: Annotated[tuple[CardText, ...], Length(0, _MAX_INPUT_COLUMNS)] = ()
    mean: Annotated[tuple[float, ...], Length(0, 1024)] = field(default=(), metadata=codec.SPARSE)
    std: Annotated[tuple[float, ...], Length(0, 1024)] = field(default=(), metadata=codec.SPARSE)
    pixels: Pixels | None = field(default=None, metadata=codec.MUST_UNDERSTAND)
    infers_pixels: bool = field(default=False, metadata=codec.SPARSE)
    quantized_range: Annotated[tuple[float, ...], Length(0, 2)] = field(default=(), metadata=codec.SPARSE)
    quantized_dtype: CardText = field(default="", metadata=codec.SPARSE)
    sample_rate: Annotated[int, Range(0, MAX_SAMPLE_RATE)] = field(default=0, metadata=codec.SPARSE)
    fit: Fit | None = field(default=None, metadata=codec.MUST_UNDERSTAND)

    @property
    def pixel_rule(self) -> Pixels | None:
        """How a picture's bytes become this input. It is None if the input takes no pictures, or is standardized."""
        is_standardized = self.std or self.scaling is Scaling.DEVICE
        if self.dtype != FLOAT32 or is_standardized or picture_shape(self.shape) is None:
            return None
        if self.pixels is not None:
            return self.pixels
        if self.range:
            return Pixels(black=self.range[:1], white=self.range[1:])
        return BYTE_PIXEL_RANGE if self.scaling is Scaling.RAW else UNIT_PIXEL_RANGE

    def takes_columns(self, names: Sequence[str]) -> bool:
        """Return whether these can be the `columns`: one distinct name for each value, and few enough for a card."""
        distinct_names = {name.casefold() for name in names if 0 < len(name) <= 100}
        fits = len(names) <= _MAX_INPUT_COLUMNS and len("".join(names).encode()) <= limits.MAX_MANIFEST_BYTES // 4
        return fits and len(names) == len(distinct_names) == math.prod(self.shape)


@dataclass(frozen=True, slots=True, kw_only=True)
class Padding:
    """The Keras mask of an output: a step is padding if all its values in one input are equal to a constant.

    Attributes:
        input: index of that input.
        value: the constant.
        axes: how many axes of an example index the steps.
    """

    input: Annotated[int, Range(0, 15)] = 0
    value: float = 0.0
    axes: Annotated[int, Range(1, 5)] = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Output:
    """One output of a model, and its targets.

    Attributes:
        name: the output's name in the model, or ``y`` if it is the only one. Data with several targets uses it too.
        shape: the shape of one example, without the batch axis.
        task: what the output learns.
        loss: Keras's name of the training loss, for display.
        custom_loss: whether the loss is the user's own code.
        classes: number of classes; 0 if the task has none.
        class_names: the name of each class; empty if the classes have no names.
        probabilities: whether the output holds probabilities instead of logits; False if there are no classes.
        ignore_class: a label that counts neither in the loss nor in a metric, or None.
        padding: the steps that count neither in the loss nor in a metric, or None.
        autoencodes: whether the input is the target if the data has none.
        forecasts: whether the target is a later row of the only input, or several such rows.
        next_token: whether each step's target is the following token of the input.
        custom_target: shape of one example's target if the task is `Task.CUSTOM`.
        steps: shape of one example's losses, such as one for each word or pixel. Each may have its own weight.
        mean, std: constants with which the file unstandardizes each value of a flattened regression output; may be
            empty.
        objects: the classes of an object detector, or None. For such an output, ``classes`` is 0.
    """

    name: Annotated[str, Length(1, 100)] = field(default="y", metadata=codec.SPARSE)
    shape: _Shape
    task: Task = Task.CLASSIFICATION
    loss: CardText = "sparse_categorical_crossentropy"
    custom_loss: bool = field(default=False, metadata=codec.SPARSE)
    classes: Annotated[int, Range(0, 1 << 20)] = 0
    class_names: Annotated[tuple[CardText, ...], Length(0, 65_536)] = field(default=(), metadata=codec.SPARSE)
    probabilities: bool = False
    ignore_class: Annotated[int, Range(-(2**31), 2**31 - 1)] | None = field(default=None, metadata=codec.SPARSE)
    padding: Padding | None = field(default=None, metadata=codec.SPARSE)
    autoencodes: bool = field(default=False, metadata=codec.SPARSE)
    forecasts: bool = field(default=False, metadata=codec.SPARSE)
    next_token: bool = field(default=False, metadata=codec.SPARSE)
    custom_target: _Shape = field(default=(), metadata=codec.SPARSE)
    steps: _Shape = field(default=(), metadata=codec.SPARSE)
    mean: Annotated[tuple[float, ...], Length(0, 1024)] = field(default=(), metadata=codec.SPARSE)
    std: Annotated[tuple[float, ...], Length(0, 1024)] = field(default=(), metadata=codec.SPARSE)
    objects: Objects | None = field(default=None, metadata=codec.MUST_UNDERSTAND)

    @property
    def is_binary(self) -> bool:
        """Whether each of a classifier's scores answers yes or no on its own, as after a sigmoid."""
        return self.task is Task.MULTI_LABEL or self.shape[-1] == 1

    @property
    def rehearsed_shape(self) -> tuple[int, ...]:
        """Shape of the original's answer to one rehearsal example: its logits, or its detections as a target."""
        return (MAX_LABELED_BOXES_PER_PICTURE, 5) if self.objects else self.shape

    @property
    def target_shape(self) -> tuple[int, ...] | None:
        """Shape of one example's target; None if it takes none."""
        match self.task:
            case Task.RECONSTRUCTION | Task.NONE:
                return None
            case Task.CLASSIFICATION:
                # A score per class, or a sigmoid's single score, corresponds to one class index.
                return self.shape[:-1]
            case Task.MULTI_LABEL | Task.REGRESSION:
                return self.shape
            case Task.OBJECT_DETECTION:
                return (MAX_LABELED_BOXES_PER_PICTURE, 5)
            case Task.CUSTOM:
                return self.custom_target

    @property
    def target_dtype(self) -> str:
        """The dtype in which the model takes targets."""
        return INT32 if self.task is Task.CLASSIFICATION else FLOAT32

    def can_forecast(self, inputs: Sequence[Input]) -> bool:
        """Return whether the only input is a window of measured rows, and the output has one or more such rows."""
        if len(inputs) != 1 or inputs[0].dtype != FLOAT32 or len(inputs[0].shape) != 2:
            return False
        channels = inputs[0].shape[1]
        if len(self.shape) == 1:
            return channels in (1, self.shape[0])
        return self.shape[1:] == (channels,)

    def validate(self, inputs: Sequence[Input]) -> None:
        """Check that the fields agree with each other and with the model's inputs.

        Raises:
            RemoteProtocolError: `MALFORMED`.
        """
        scores = self.shape[-1] if self.shape else 0
        match self.task:
            case Task.CLASSIFICATION:
                fits = self.classes >= 2 and scores == (1 if self.classes == 2 and scores == 1 else self.classes)
            case Task.MULTI_LABEL:
                fits = scores == self.classes >= 1
            case _:
                fits = not self.classes
        if not fits:
            raise malformed_card(
                f"`classes` = {self.classes} is invalid for a {self.task} model with output shape {self.shape}"
            )
        if self.objects or self.task is Task.OBJECT_DETECTION:
            takes_pictures = len(inputs) == 1 and inputs[0].pixel_rule is not None
            if not (
                self.task is Task.OBJECT_DETECTION and self.objects and self.objects.fits(self.shape) and takes_pictures
            ):
                raise malformed_card(
                    f"`objects` does not fit output {self.name!r}, or the only input takes no pictures"
                )
        if self.class_names and len(self.class_names) != self.classes:
            raise malformed_card(
                f"expected one name per class ({self.classes} in total), found {len(self.class_names)}"
            )
        if not re.fullmatch(r"\w+", self.name, re.ASCII):
            raise malformed_card(f"the output name {self.name!r} is invalid")
        if self.autoencodes and [model_input.shape for model_input in inputs] != [self.target_shape]:
            raise malformed_card(f"the target of output {self.name!r} does not have the shape of the only input")
        if len(self.mean) != len(self.std) or len(self.std) not in (0, math.prod(self.shape)):
            raise malformed_card(f"output {self.name!r} needs one mean and one standard deviation per value")
        if self.forecasts and not self.can_forecast(inputs):
            raise malformed_card(f"output {self.name!r} does not have the shape of rows of the only input")
        if (padding := self.padding) and not (
            padding.input < len(inputs)
            and padding.axes <= len(self.shape)
            and inputs[padding.input].shape[: padding.axes] == self.shape[: padding.axes]
        ):
            raise malformed_card(f"the padding of output {self.name!r} matches no input")


def main_output(outputs: Sequence[Output]) -> Output:
    """Return the first output that has classes, else the first that learns."""
    return min(outputs, key=lambda output: (not output.classes, output.task is Task.NONE))


def metric_of(outputs: Sequence[Output]) -> Metric:
    """Return the metric that judges a model: the loss itself if it is custom or the sum of several losses."""
    learning = [output for output in outputs if output.task is not Task.NONE]
    if len(learning) != 1 or learning[0].custom_loss or learning[0].task is Task.CUSTOM:
        return Metric.LOSS
    if learning[0].objects:
        return Metric.F1
    return Metric.for_classes(learning[0].classes)


def target_feeds(outputs: Sequence[Output]) -> dict[str, Output]:
    """Return the outputs that take a target, by the name under which the signatures take it."""
    return {
        f"y_{output.name}" if len(outputs) > 1 else "y": output for output in outputs if output.target_shape is not None
    }


def weight_feeds(outputs: Sequence[Output]) -> dict[str, Output]:
    """Return the outputs that take their own sample weights, by the name of the signature input for those weights."""
    return {f"w_{output.name}": output for output in target_feeds(outputs).values() if output.steps or len(outputs) > 1}


def malformed_card(detail: str) -> RemoteProtocolError:
    """Return the error for a card whose fields disagree."""
    return RemoteProtocolError(RejectReason.MALFORMED, f"the model card is invalid: {detail}")
