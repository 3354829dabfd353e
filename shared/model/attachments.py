"""What an import appends to a trainable file, as the card describes it: the original file, and examples to rehearse.

Runtimes ignore these bytes, and patches do not touch them. They are not weights, so the card's hash covers them.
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
"""Two further inputs of a training step with rehearsal. Where the second is 1, the first replaces the target."""

_Tensor = Annotated[int, Range(0, 1 << 24)]
_Scale = Annotated[float, Range(1e-6, 1e6)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """Some bytes of the trainable file, after its last weight.

    Attributes:
        offset: the position of the first one.
        size: their number.
    """

    offset: Annotated[int, Range(0, limits.MAX_BLOB_BYTES)]
    size: Annotated[int, Range(1, limits.MAX_BLOB_BYTES)]

    def read(self, file: bytes | memoryview) -> bytes:
        """Return a copy of them."""
        return bytes(file[self.offset : self.offset + self.size])


@dataclass(frozen=True, slots=True, kw_only=True)
class OriginLayer:
    """The location of a trained layer in the original file.

    Attributes:
        name: the prefix of its weights' names in the card.
        weights: the number of each weight's tensor in the original, by its role, such as ``kernel``.
        is_depthwise: whether the kernel's last axis indexes its filters, instead of the first.
        keeps_scales: whether its scales must not change, because other operators depend on them.
        filters: the filters that learn, in order; empty if all do. The card's weights have only those.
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
        file: its bytes.
        first_weights: the SHA-256 of the flat vector of weights right after the import.
        layers: the layers that learn.
        inputs, outputs: the numbers of its tensors for the card's inputs and outputs. An SSD has three for its output:
            the offsets, the probabilities and the anchors that its post-processing operator takes.
        box_scales: what the four values of an object detector's boxes or offsets are divided by.
        is_runnable: whether a plain runtime runs it on the card's inputs. A vendor's operator may follow the outputs.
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
        x: their inputs, in the shape of the model's only input.
        y: the original's logits for them, as float32 in the shape of the only output. For those that are held
            out, only the order and the signs count. An object detector has its detections instead, as targets.
        dtype: the dtype of ``x``, which is the input's dtype, or ``uint8`` for bytes that devices scale.
        training: the number of examples that are trained on. These come first.
        held_out: the number of examples that only measure a version's agreement with the original.
    """

    x: Span
    y: Span
    dtype: Annotated[str, Length(1, 16)]
    training: Annotated[int, Range(1, MAX_REHEARSAL_EXAMPLES)]
    held_out: Annotated[int, Range(1, MAX_REHEARSAL_EXAMPLES)]
