"""The model card: a few hundred bytes of metadata that are needed to train a model file.

A card is distributed with the file. It does not depend on the values of the weights, so one card serves every version
of a model. Its `layout` ties it to the weight table that updates and patches are made for. Its `graph` ties it to the
rest of the file, which is a program that every device runs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, TypedDict

from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.model.metric import Metric
from fleetfed.shared.model.table import FLOAT32, INT32, TensorSlot, WeightTable
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec, limits

FORMAT = 3
SIGNATURES = (
    "evaluate",
    "get_slots",
    "get_weights",
    "infer",
    "set_slots",
    "set_weights",
    "train_adam",
    "train_sgd",
)
"""Every file has these."""
INFERENCE = ("infer",)
"""A file without the training functions has these; see `fleetfed model export`."""

_MOST_COLUMNS = 4096
_Text = Annotated[str, Length(0, 100)]
_Size = Annotated[int, Range(1, 1 << 24)]


class Task(StrEnum):
    """The kind of task that a model learns; it decides about targets and metric."""

    CLASSIFICATION = "classification"
    """One of several classes; a target is the number of a class, also where the model has a single sigmoid."""
    MULTI_LABEL = "multi_label"
    """Any number of the classes; a target holds 0 or 1 for each."""
    REGRESSION = "regression"
    """Numbers; a target has the shape of the output."""
    RECONSTRUCTION = "reconstruction"
    """The input itself, as of an autoencoder: examples need no target."""


class TensorKind(StrEnum):
    """The way in which a tensor changes from version to version."""

    TRAINED = "trained"
    """Learned by gradients on devices, and by the server's optimizer."""
    MEAN = "mean"
    """A moving average of a normalization layer: averaged over the devices and never stepped by an optimizer."""
    VARIANCE = "variance"
    """As `MEAN`, and never negative."""


class Scaling(StrEnum):
    """What a model does with the values of an input before its first layer with weights."""

    NONE = "none"
    """Little or nothing: it needs values around 1."""
    RAW = "raw"
    """It takes large values as they are measured, such as pixels from 0 to 255, and scales them down itself."""
    OTHER = "other"
    """It normalizes them in another way."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Input:
    """One input of a model.

    Attributes:
        name: the model's own name for it; data with several inputs name them so.
        shape: of one example, without the batch.
        dtype: ``float32``, or ``int32`` for tokens and categories.
        range: smallest and largest value that usual examples have, or nothing if that is unknown.
        unit: what the values are, for people, such as ``g``.
        scaling: what the model does with the values.
        columns: names of the table columns that hold the values, in order; empty if they are unknown.
    """

    name: Annotated[str, Length(1, 100)] = "x"
    shape: Annotated[tuple[_Size, ...], Length(1, 5)]
    dtype: _Text = FLOAT32
    range: Annotated[tuple[float, ...], Length(0, 2)] = ()
    unit: _Text = ""
    scaling: Scaling = Scaling.NONE
    columns: Annotated[tuple[_Text, ...], Length(0, _MOST_COLUMNS)] = ()

    def takes_columns(self, names: Sequence[str]) -> bool:
        """Return whether these can be the `columns`: one distinct name for each value, and few enough for a card."""
        distinct = {name.casefold() for name in names if 0 < len(name) <= 100}
        fits = len(names) <= _MOST_COLUMNS and len("".join(names).encode()) <= limits.MAX_MANIFEST // 4
        return fits and len(names) == len(distinct) == math.prod(self.shape)


class FileFields(TypedDict):
    """The fields of a `ModelCard` that follow from its file."""

    file_bytes: int
    tensors: tuple[TensorSlot, ...]
    layout: bytes
    graph: bytes


def file_fields(data: bytes | bytearray, tensors: tuple[TensorSlot, ...]) -> FileFields:
    """Return the fields of the card of a model file that has these tensors."""
    table = WeightTable(tensors=tensors)
    return {"file_bytes": len(data), "tensors": tensors, "layout": table.layout_hash(), "graph": table.graph_hash(data)}


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCard:
    """The metadata that is needed to train a model file.

    The file is a .tflite, or a ``.safetensors`` without signatures, which only a custom trainer can train.

    Attributes:
        format: version of this card's format.
        name: the model's name, ``[a-z0-9_-]``.
        builder: what built the file, for people.
        file_bytes: length of the file.
        inputs: at least one where there are signatures.
        task: what the model learns.
        loss: Keras's name of the loss that training lowers, for people.
        output_shape: of one example's output, without the batch.
        classes: number of classes; 0 if the task has none.
        class_names: one per class, or none at all.
        probabilities: whether ``infer`` returns probabilities (else logits); False where there are no classes.
        batch: number of examples in one training step, fixed in the file.
        tensors: the weight table.
        kinds: how each tensor changes; empty where all are trained.
        clips: whether its training signatures can clip gradients (`optimizers`).
        signatures: names of the .tflite's signatures, sorted: `SIGNATURES` and any more, or `INFERENCE` alone; empty
            for a ``.safetensors``.
        layout: `WeightTable.layout_hash` of the tensors.
        graph: `WeightTable.graph_hash` of the file.
    """

    format: Annotated[int, Range(FORMAT, FORMAT)] = FORMAT
    name: Annotated[str, Length(1, limits.MAX_ID)]
    builder: _Text
    file_bytes: Annotated[int, Range(1, limits.MAX_BLOB)]
    inputs: Annotated[tuple[Input, ...], Length(0, 16)]
    task: Task = Task.CLASSIFICATION
    loss: _Text = "sparse_categorical_crossentropy"
    output_shape: Annotated[tuple[_Size, ...], Length(0, 5)]
    classes: Annotated[int, Range(0, 65_536)] = 0
    class_names: Annotated[tuple[_Text, ...], Length(0, 65_536)] = ()
    probabilities: bool = False
    batch: Annotated[int, Range(1, 65_536)]
    tensors: Annotated[tuple[TensorSlot, ...], Length(1, limits.MAX_TENSORS)]
    kinds: Annotated[tuple[TensorKind, ...], Length(0, limits.MAX_TENSORS)] = ()
    clips: bool = False
    signatures: Annotated[tuple[_Text, ...], Length(0, 64)] = SIGNATURES
    layout: Annotated[bytes, Length(32, 32)]
    graph: Annotated[bytes, Length(32, 32)]

    @property
    def suffix(self) -> str:
        """The suffix of the model's file."""
        return ".tflite" if self.signatures else ".safetensors"

    @property
    def metric(self) -> Metric:
        """The metric that is measured in addition to the loss."""
        return Metric.for_classes(self.classes)

    @property
    def target_shape(self) -> tuple[int, ...] | None:
        """Shape of one example's target; None where the target is the input."""
        match self.task:
            case Task.RECONSTRUCTION:
                return None
            case Task.CLASSIFICATION:
                # A score per class, or the one of a sigmoid, becomes the number of a class.
                return self.output_shape[:-1]
            case Task.MULTI_LABEL | Task.REGRESSION:
                return self.output_shape

    @property
    def table(self) -> WeightTable:
        """The weight table."""
        return WeightTable(tensors=self.tensors)

    @property
    def parameters(self) -> int:
        """Number of trainable values."""
        return self.table.parameters

    @property
    def statistics(self) -> tuple[int, ...]:
        """Indices of the tensors that are moving statistics."""
        return tuple(i for i, kind in enumerate(self.kinds) if kind is not TensorKind.TRAINED)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one example of the first input, which is the only one of most models."""
        return self.inputs[0].shape

    def encode(self) -> bytes:
        """Return the card as msgpack; equal cards give equal bytes."""
        return codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> ModelCard:
        """Read a card from bytes of a peer or a file.

        Raises:
            RemoteProtocolError: `TOO_LARGE`, `MALFORMED`, `UNKNOWN_VERSION` or `OUT_OF_RANGE`, and nothing else.
        """
        return _decode(bytes(data))

    def validate(self) -> None:
        """Check what the fields' own bounds cannot: that they agree with each other.

        Raises:
            RemoteProtocolError: `MALFORMED`, or `TOO_LARGE` from `WeightTable.validate`.
        """
        if not set(self.name) <= set("abcdefghijklmnopqrstuvwxyz0123456789_-"):
            raise _malformed(f"the name {self.name!r} is invalid")
        if len({each.name for each in self.inputs}) != len(self.inputs):
            raise _malformed("two inputs have the same name")
        for each in self.inputs:
            if each.dtype not in (FLOAT32, INT32):
                raise _malformed(f"input {each.name!r} has an unsupported dtype ({each.dtype!r})")
            if each.columns and not each.takes_columns(each.columns):
                raise _malformed(
                    f"input {each.name!r} has shape {each.shape}, but its column count is {len(each.columns)}"
                )
            if each.range and not each.range[0] < each.range[-1]:
                raise _malformed(f"input {each.name!r} has an invalid range {each.range}")
        self._validate_classes()
        if self.kinds and len(self.kinds) != len(self.tensors):
            raise _malformed(f"`kinds` has length {len(self.kinds)}, expected {len(self.tensors)} (one per tensor)")
        known = self.signatures == INFERENCE or set(SIGNATURES) <= set(self.signatures)
        if self.signatures and not (self.inputs and known):
            raise _malformed(f"the signatures {self.signatures} are incomplete, or the model has no inputs")
        self.table.validate(self.file_bytes)
        if self.layout != self.table.layout_hash():
            raise _malformed("the layout hash does not match the tensors")

    def _validate_classes(self) -> None:
        scores = self.output_shape[-1] if self.output_shape else 0
        match self.task:
            case Task.CLASSIFICATION:
                fits = self.classes >= 2 and scores == (1 if self.classes == 2 and scores == 1 else self.classes)
            case Task.MULTI_LABEL:
                fits = scores == self.classes >= 1
            case Task.REGRESSION | Task.RECONSTRUCTION:
                fits = not self.classes
        if not fits:
            raise _malformed(
                f"`classes` = {self.classes} is invalid for a {self.task} model with output shape {self.output_shape}"
            )
        if self.class_names and len(self.class_names) != self.classes:
            raise _malformed(f"expected one name per class ({self.classes} in total), found {len(self.class_names)}")

    def check_file(self, data: bytes | bytearray | memoryview) -> None:
        """Reject a model file that differs from this card's in more than its weights.

        Raises:
            ConfigError: it has another length or another graph.
        """
        if len(data) != self.file_bytes:
            problem = f"the file has {len(data)} bytes, but its card expects {self.file_bytes}"
        elif (found := self.table.graph_hash(data)) != self.graph:
            problem = f"the SHA-256 of the graph is {found.hex()[:12]}, but its card expects {self.graph.hex()[:12]}"
        else:
            return
        raise ConfigError(f"model {self.name}: {problem}. Use a model and a card from the same build")


# A device reads the same card six times in a round.
@lru_cache(maxsize=2)
def _decode(data: bytes) -> ModelCard:
    codec.check_format(data, what="the model card", expected=FORMAT, limit=limits.MAX_MANIFEST)
    card = codec.decode(ModelCard, data, limit=limits.MAX_MANIFEST)
    card.validate()
    return card


def _malformed(detail: str) -> RemoteProtocolError:
    return RemoteProtocolError(RejectReason.MALFORMED, f"the model card is invalid: {detail}")
