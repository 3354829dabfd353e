"""Model card entries for the data that a model file carries: an original file, rehearsal examples or first weights.

Runtimes ignore these bytes, and patches do not touch them. The card's `graph` hash covers every byte except the
weights, so it covers these bytes too.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec, limits

MAX_REHEARSAL_EXAMPLES: Final = 256
MAX_REHEARSAL_BYTES: Final = 16 * limits.MIB
ORIGINAL_LOGITS_INPUT: Final = "original_logits"
IS_REHEARSED_INPUT: Final = "is_rehearsed"
"""Extra inputs of a training step. For examples with ``is_rehearsed`` = 1, ``original_logits`` replaces the target.

For the other examples of a paced classifier, it may hold offsets (Menon et al. 2021, "Long-tail Learning via Logit
Adjustment"). An example whose offsets are not all 0 trains on ``logits / LABEL_TEMPERATURE + offsets``."""
LABEL_TEMPERATURE: Final = 2.0
"""Widens the margin of a labeled example, so that it survives the mean with devices that lack this example."""
DISTILLATION_TEMPERATURE: Final = 4.0
"""Softens a rehearsal's targets, so that each example also preserves the scores of the other classes."""
MIN_PROBABILITY: Final = 1e-30
MIN_COMPLEMENT_PROBABILITY: Final = 1e-7
"""Where logits are computed from probabilities, these are the floors of ``p``, and of a sigmoid's ``1 - p``."""

_Tensor = Annotated[int, Range(0, 1 << 24)]
_Scale = Annotated[float, Range(1e-6, 1e6)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """A byte range in the trainable file, outside its weights.

    Attributes:
        offset: the position of the first byte.
        size: the number of bytes.
    """

    offset: Annotated[int, Range(0, limits.MAX_BLOB_BYTES)]
    size: Annotated[int, Range(1, limits.MAX_BLOB_BYTES)]

    def read(self, file: bytes | memoryview) -> bytes:
        """Return a copy of these bytes."""
        return bytes(file[self.offset : self.offset + self.size])


@dataclass(frozen=True, slots=True, kw_only=True)
class OriginLayer:
    """The location of a trained layer in the original file.

    Attributes:
        name: the prefix of the layer's weight names in the card.
        weights: maps each weight's role, such as ``kernel``, to its tensor index in the original file. The indices
            continue from one subgraph to the next, because a recurrent layer's weights are in the body of its loop.
        is_depthwise: whether the kernel's last axis indexes its filters, instead of the first.
        keeps_scales: whether the layer's quantization scales must not change, because other operators depend on them.
        filters: the indices of the trained filters; empty if all are trained. The card's weights hold only these.
    """

    name: Annotated[str, Length(1, 100)]
    weights: Annotated[dict[str, _Tensor], Length(1, 16)]
    is_depthwise: bool = field(default=False, metadata=codec.SPARSE)
    keeps_scales: bool = field(default=False, metadata=codec.SPARSE)
    filters: Annotated[tuple[_Tensor, ...], Length(0, 65_536)] = field(default=(), metadata=codec.MUST_UNDERSTAND)


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The ordinary .tflite that a model was imported from, and into which its weights are written back.

    Attributes:
        file: the location of the original's bytes in the trainable file.
        first_weights: the SHA-256 of the flat vector of weights right after the import.
        layers: the layers that learn.
        inputs, outputs: the tensor indices in the original file of the card's inputs and outputs. An SSD detector has
            three output tensors: the offsets, the probabilities and the anchors that its post-processing takes.
        box_scales: the divisors for the four values of an object detector's boxes or offsets.
        is_runnable: whether a standard TFLite runtime can run the original on the card's inputs. It cannot, for
            example, if the file ends with a vendor's custom operator.
    """

    file: Span
    first_weights: Annotated[bytes, Length(32, 32)]
    layers: Annotated[tuple[OriginLayer, ...], Length(1, limits.MAX_TENSORS)] = field(hash=False)
    inputs: Annotated[tuple[_Tensor, ...], Length(1, 16)]
    outputs: Annotated[tuple[_Tensor, ...], Length(1, 16)]
    box_scales: Annotated[tuple[_Scale, ...], Length(4, 4)] = field(default=(1.0, 1.0, 1.0, 1.0), metadata=codec.SPARSE)
    is_runnable: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Rehearsal:
    """Examples on which every device trains too, with the original's answers as targets.

    Attributes:
        x: the examples' inputs, in the shape of the model's only input.
        y: the original's logits, as float32 in the shape of the only output. For held-out examples, only the ranking
            and the signs of the logits are used. For an object detector, ``y`` holds the original's detections in the
            format of targets.
        dtype: the dtype of ``x``, which is the input's dtype, or ``uint8`` for bytes that devices scale.
        training: the number of examples that are trained on. These come first.
        held_out: the number of examples that only measure a version's agreement with the original.
    """

    x: Span
    y: Span
    dtype: Annotated[str, Length(1, 16)]
    training: Annotated[int, Range(1, MAX_REHEARSAL_EXAMPLES)]
    held_out: Annotated[int, Range(1, MAX_REHEARSAL_EXAMPLES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Blends:
    """Devices also train on blends of their own examples, with the answers of the model's first weights as targets.

    Attributes:
        teacher: the location of a copy of the first weights, or None if the `Origin` has them. See
            `fleetfed.shared.model.ordinary.teacher`.
    """

    teacher: Span | None = None
