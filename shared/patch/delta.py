"""The delta patch: a byte-exact update from one model file to the next, stored as quantized weight differences.

The next global model is *defined* as base plus dequantized patch, ``new = base + q * scale``, computed in float32 as
two separately rounded operations (numpy has no fused multiply-add), so every platform gets the same bytes and a hash
proves it. The quantization error stays with the coordinator and goes into the next patch (server-side error feedback).

Layout, all little-endian::

    4s   magic "FFP1"
    u16  tensors           T
    4s   base              the first bytes of the SHA-256 of the file to start from
    32s  target            SHA-256 of the file that results
    T times
        f32  scale         0 for a tensor that did not move
        u32  slots         the tensor's size, or fewer for a count sketch, whose seed is the base's SHA-256
    zstd frame of the `rice` code of each tensor's q, unless its scale is 0

The table (where the weights sit in the file) is not in the patch: it belongs to the architecture and is signed with the
model's card. A patch cannot change anything else in the file.

Rounds produce these patches. Any other version is sent as a `file_patch`. `apply_patch` accepts both.
"""

from __future__ import annotations

import bisect
import hashlib
import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.lanes import MAX_QUANTIZATION_BITS, levels
from fleetfed.shared.aggregate.sketch import CountSketch
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.card import TensorKind
from fleetfed.shared.model.table import TensorSlot, WeightTable
from fleetfed.shared.patch import file_patch, rice
from fleetfed.shared.patch.rounding import round_balanced
from fleetfed.shared.wire.compression import compress, decompress_within

_FIXED_BITS_CLIP_RMS_FACTOR: Final = 14.0
"""With a fixed bit width below 16, differences are clipped at this multiple of the step's rms."""
_MIN_NEW_TO_OLD_LAYER_VARIANCE_RATIO: Final = 0.001
_MIN_DEFAULT_BUDGET_BYTES: Final = 40_000
_DEFAULT_BITS_PER_WEIGHT: Final = 3.0
_COARSENESS_FACTORS: Final = tuple(2 ** (step / 8) for step in range(57))
"""The factors by which the spacing of all quantization levels may grow to meet the budget."""
_MIN_LEVEL_SPACING_TO_RMS_RATIO: Final = 0.25
"""The smallest level spacing of the largest layer, in units of its step's rms."""
_LARGE_LAYER_WEIGHTS: Final = 4096
"""A layer with fewer weights has finer levels even if it is the largest, because its errors do not average out."""
_MIN_SKETCH_LEVEL_SPACING_TO_RMS_RATIO: Final = 0.5
"""The smallest level spacing of a sketch, in units of its rms. Rounding then adds 4 % to the sketch's own noise."""

_HEADER_STRUCT: Final = struct.Struct("<4sH4s32s")
_TENSOR_ENTRY_STRUCT: Final = struct.Struct("<fI")
_MAGIC: Final = b"FFP1"

Weights = NDArray[np.float32]
Vector = NDArray[np.float64]
Values = NDArray[np.int16]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class PatchResult:
    """The result of `make_patch`.

    Attributes:
        patch: the bytes to publish.
        file: the new model file; what `apply_patch` gives on every device.
        residual: float32, shape (dimension,): the quantization error, to pass to the next call.
        target_sha256: hash of ``file``.
    """

    patch: bytes
    file: bytes
    residual: Weights
    target_sha256: bytes


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class _Change:
    """The target change of one tensor.

    Attributes:
        target: the step plus the residual, in the tensor's shape. For a sketched step, the sketch, of shape (slots,).
        rms: the root mean square of the step, which determines the spacing of the quantization levels.
        level: the smallest allowed level spacing, in units of ``rms``.
        kind: how the tensor changes.
        dither: for a sketch, uniform numbers in [0, 1) that make the rounding error independent of the step.
    """

    target: Vector
    rms: float
    level: float
    kind: TensorKind
    dither: Vector | None

    def quantize(self, coarseness: float, *, bits: int) -> tuple[np.float32, Values]:
        """Return the scale and the integers; `make_patch` describes ``bits``."""
        round_values: Callable[[Vector], Vector] = np.ceil if self.kind is TensorKind.VARIANCE else np.rint
        max_level = levels(MAX_QUANTIZATION_BITS)
        scale = np.float32(float(np.abs(self.target).max()) / max_level)
        if self.kind is TensorKind.TRAINED and 0 < bits < MAX_QUANTIZATION_BITS:
            max_level = levels(bits)
            scale = np.float32(_FIXED_BITS_CLIP_RMS_FACTOR * self.rms / max_level)
        elif self.kind is TensorKind.TRAINED and not bits:
            scale = max(scale, np.float32(coarseness * self.level * self.rms))
            dither = self.dither
            round_values = round_balanced if dither is None else lambda values: np.floor(values + dither)
        # A subnormal scale would lose its precision on processors that flush subnormals to zero.
        if not scale >= np.finfo(np.float32).tiny:
            return np.float32(0), np.zeros(self.target.size, dtype=np.int16)
        return scale, np.clip(round_values(self.target / float(scale)), -max_level, max_level).astype(np.int16).ravel()


def make_patch(
    base: bytes,
    step: NDArray[np.floating[Any]],
    table: WeightTable,
    *,
    residual: Weights | None = None,
    bits: int = 0,
    budget: int = 0,
    sketches: Sequence[CountSketch] = (),
    kinds: Sequence[TensorKind] = (),
    frozen: bool = False,
) -> PatchResult:
    """Return the patch that moves the base by about ``step``, and the file that it makes.

    The spacing of the quantization levels is a multiple of the step's rms, so a single outlier does not determine it.
    It is as fine as the budget allows, down to a quarter of the rms. Without ``bits``, three rules keep the rounding
    from harming the model:

    - A tensor whose step is the lift of a sketch is sent as that sketch, so it is not compressed a second time.
    - Small layers get finer levels, because they cost few bytes and affect the output most.
    - The rounding errors of each output unit cancel (`round_balanced`). Otherwise small steps in the same direction
      would all round to zero, and the residual would later release them all at once.

    Moving statistics are few and soon frozen, so they get 16 bits, and the largest difference sets their scale. A
    variance keeps at least a thousandth of its value despite noise and rounding, so it never reaches zero.

    Args:
        base: the model file that devices hold.
        step: the target weights minus the base's, shape (dimension,), finite; float32 or float64.
        table: where the weights are in ``base``.
        residual: the residual of the previous patch, or None to start without one.
        bits: a fixed bit width of 2..8 or 16, with rounding to the nearest level and no ``budget``; 0 to fit the
            budget.
        budget: the maximum size of the patch in bytes, unless even the coarsest levels exceed it. 0 allows 40,000 bytes
            or 3 bits per weight, whichever is more.
        sketches: the round's sketch of each tensor, if it had any. Their seed is the SHA-256 of ``base``.
        kinds: how each tensor changes; empty where all are trained.
        frozen: whether moving statistics stay unchanged, regardless of ``step`` and ``residual``.

    Raises:
        ValueError: wrong shape or bits, or a step that is not finite.
    """
    if not (bits in (0, 16) or 2 <= bits <= 8):
        raise ValueError(f"a patch must use either 2 to 8 bits or 16 bits per weight, not {bits}")
    table.validate(len(base))
    dimension = table.parameters
    if step.shape != (dimension,) or (residual is not None and residual.shape != (dimension,)):
        raise ValueError(
            f"the step (shape {step.shape}) or its residual does not match the number of weights ({dimension})"
        )
    if residual is None:
        residual = np.zeros(dimension, dtype=np.float32)
    target_step = step.astype(np.float64) + residual
    if not np.isfinite(target_step).all():
        raise ValueError("the step contains NaN or infinity")
    layers = table.layer_sizes()
    changes = list[_Change]()
    for i, (slot, span) in enumerate(zip(table.tensors, table.splits(), strict=True)):
        kind = kinds[i] if kinds else TensorKind.TRAINED
        part = target_step[span].reshape(slot.shape)
        # The rms mostly ignores the residual. The residual grows with the scale, so a scale that followed it in full
        # would grow without bound once the level spacing exceeds 3.5 rms.
        dither = None
        step_rms = max(rms(step[span]), rms(residual[span]) / 4)
        finest = _finest_level(layers[i], layers)
        if kind is TensorKind.TRAINED:
            if sketches and sketches[i].slots < slot.size and (sketch := sketches[i].unlift(step[span])) is not None:
                part = sketch.astype(np.float64)
                step_rms = rms(sketch)
                finest = _MIN_SKETCH_LEVEL_SPACING_TO_RMS_RATIO
                # Drop the previous residual. This sketch cannot represent it, because the previous sketch had another
                # seed.
                target_step[span] = step[span]
                dither = np.random.default_rng([i, *sketches[i].seed]).random(part.size)
        elif frozen:
            part[:] = 0
        elif kind is TensorKind.VARIANCE:
            lowest = (_MIN_NEW_TO_OLD_LAYER_VARIANCE_RATIO - 1) * _weights(base, slot).astype(np.float64)
            np.maximum(part, lowest.reshape(slot.shape), out=part)
        changes.append(_Change(target=part, rms=step_rms, level=finest, kind=kind, dither=dither))

    @cache
    def encode(coarseness: float) -> bytes:
        return _encode([change.quantize(coarseness, bits=bits) for change in changes])

    max_body_bytes = (
        budget or max(_MIN_DEFAULT_BUDGET_BYTES, _DEFAULT_BITS_PER_WEIGHT * dimension / 8)
    ) - _HEADER_STRUCT.size
    coarseness_index = 0
    if not bits and len(encode(_COARSENESS_FACTORS[0])) > max_body_bytes:
        coarseness_index = bisect.bisect_left(
            _COARSENESS_FACTORS[:-1], True, key=lambda coarseness: len(encode(coarseness)) <= max_body_bytes
        )
    body = encode(_COARSENESS_FACTORS[coarseness_index])
    seed = hashlib.sha256(base).digest()
    new = _apply_body(base, table, memoryview(body), seed)
    for slot, span in zip(table.tensors, table.splits(), strict=True):
        target_step[span] -= _weights(new, slot) - _weights(base, slot).astype(np.float64)
    target = hashlib.sha256(new).digest()
    header = _HEADER_STRUCT.pack(_MAGIC, len(changes), seed, target)
    return PatchResult(
        patch=header + body, file=bytes(new), residual=target_step.astype(np.float32), target_sha256=target
    )


def assemble_patch(
    base: bytes, table: WeightTable, tensors: Sequence[tuple[np.float32, Values]]
) -> tuple[bytes, bytearray]:
    """Return the patch with this scale and these integers for each tensor, and the file that it makes.

    If a tensor has fewer integers than weights, they are a count sketch. This needs a fraction of the memory of
    `make_patch`.
    """
    body = _encode(tensors)
    seed = hashlib.sha256(base).digest()
    new = _apply_body(base, table, memoryview(body), seed)
    return _HEADER_STRUCT.pack(_MAGIC, len(tensors), seed, hashlib.sha256(new).digest()) + body, new


def apply_patch(
    base: bytes | bytearray | memoryview,
    table: WeightTable,
    patch: bytes | bytearray | memoryview,
    *,
    base_sha256: bytes = b"",
) -> bytearray:
    """Return the new model file.

    Every field is validated before use, and sizes are validated before any allocation. The result is returned only if
    it has the hash that the patch names.

    Args:
        base: the model file that the device holds; not changed. May be a memory map's view.
        table: where the weights are in ``base``.
        patch: what `make_patch` or `file_patch.make_file_patch` made.
        base_sha256: the hash of ``base``, if it is known. A corrupt base then fails the check of the result.

    Raises:
        RemoteProtocolError: UNKNOWN_VERSION; WRONG_MODEL (the patch starts from another file); MALFORMED or WRONG_SHAPE
            (the table does not fit the file, or the patch); DECOMPRESSION, TRUNCATED, TOO_LARGE, MALFORMED or
            OUT_OF_RANGE (the content); BODY_MISMATCH (the result is not the promised file).
    """
    if is_file_patch(patch):
        return file_patch.apply_file_patch(base, patch)
    if len(patch) < _HEADER_STRUCT.size:
        raise RemoteProtocolError(RejectReason.TRUNCATED, f"the patch is too short ({len(patch)} bytes)")
    magic, tensors, prefix, target_sha256 = _HEADER_STRUCT.unpack_from(patch)
    if magic != _MAGIC:
        raise RemoteProtocolError(RejectReason.UNKNOWN_VERSION, f"the patch has an invalid magic number ({magic!r})")
    base_sha256 = base_sha256 or hashlib.sha256(base).digest()
    if not base_sha256.startswith(prefix):
        raise RemoteProtocolError(RejectReason.WRONG_MODEL, "the patch was made for a different base file")
    table.validate(len(base))
    if tensors != len(table.tensors):
        detail = f"the patch has {tensors} tensors, but the model has {len(table.tensors)}"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
    new = _apply_body(base, table, memoryview(patch)[_HEADER_STRUCT.size :], base_sha256)
    if hashlib.sha256(new).digest() != target_sha256:
        raise RemoteProtocolError(RejectReason.BODY_MISMATCH, "the patched file does not have the expected hash")
    return new


def is_file_patch(patch: bytes | bytearray | memoryview) -> bool:
    """Return whether a patch is a `file_patch`, which can change more than the weights."""
    return patch[:4] == file_patch.MAGIC


def target_of(patch: bytes | bytearray | memoryview) -> bytes:
    """Return the SHA-256 of the file that `apply_patch` has returned for this patch, without hashing it again."""
    return file_patch.target_of(patch) if is_file_patch(patch) else bytes(_HEADER_STRUCT.unpack_from(patch)[-1])


def _finest_level(layer: int, layers: Sequence[int]) -> float:
    """Return the smallest level spacing of a layer with this many weights, in units of its step's rms."""
    return _MIN_LEVEL_SPACING_TO_RMS_RATIO * math.pow(layer / max(*layers, _LARGE_LAYER_WEIGHTS), 0.75)


def _encode(tensors: Sequence[tuple[np.float32, Values]]) -> bytes:
    """Return what follows the header, from each tensor's scale and integers."""
    entries = b"".join(_TENSOR_ENTRY_STRUCT.pack(scale, values.size) for scale, values in tensors)
    return entries + compress(b"".join(rice.encode(values) for scale, values in tensors if scale))


def _apply_body(base: bytes | bytearray | memoryview, table: WeightTable, body: memoryview, seed: bytes) -> bytearray:
    """Return a copy of the file with the changes that `_encode` wrote.

    Raises:
        RemoteProtocolError: the body is invalid, or does not fit the table.
    """
    frame = _TENSOR_ENTRY_STRUCT.size * len(table.tensors)
    if len(body) < frame:
        raise RemoteProtocolError(RejectReason.TRUNCATED, "the patch ends in its list of tensors")
    entries = list(_TENSOR_ENTRY_STRUCT.iter_unpack(body[:frame]))
    for slot, (scale, slots) in zip(table.tensors, entries, strict=True):
        if not 1 <= slots <= slot.size:
            detail = f"the patch has {slots} values for {slot.name}, which has {slot.size} weights"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if not 0 <= scale < math.inf:
            detail = f"the patch's scale ({scale}) for {slot.name} is out of range"
            raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, detail)
    code = memoryview(decompress_within(body[frame:], limit=sum(rice.max_size(slots) for _, slots in entries)))
    new = bytearray(base)
    for i, (slot, (scale, slots)) in enumerate(zip(table.tensors, entries, strict=True)):
        if not scale:
            continue
        values, code = rice.decode(code, slots)
        sketch = CountSketch(seed=seed, tensor=i, size=slot.size, slots=slots)
        weights = _weights(new, slot)
        change = sketch.lift(values).astype("<f4")
        # Two statements, two roundings: contracting them into a fused multiply-add would give other bytes.
        with np.errstate(over="ignore", invalid="ignore"):
            change *= np.float32(scale)
            weights += change
    if code:
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the patch has {len(code)} bytes after its last tensor")
    return new


def _weights(file: bytes | bytearray, slot: TensorSlot) -> Weights:
    return np.frombuffer(file, dtype="<f4", count=slot.size, offset=slot.offset)


def rms(part: NDArray[np.floating[Any]]) -> float:
    """Return the root mean square, with the same bits on every platform."""
    # Avoid `dot`, whose order of additions depends on the library and the number of threads.
    return float(np.sqrt(np.square(part, dtype=np.float64).sum() / part.size))
