"""The aggregation ring: uint64 words that each hold several signed lanes.

A word holds ``L = 64 // k`` signed lanes of ``k`` bits, ``word = sum(v_l * 2**(k*l)) mod 2**64``. The layout is planar:
with ``n_w = ceil(D / L)`` words, coordinate ``j`` sits in word ``j mod n_w``, lane ``j div n_w``, so that packing
works on contiguous slices. After the ``n_w`` value words come the meta words, each a whole word.

Adding two packed vectors word by word modulo 2**64 adds every lane and every meta word, whether the words are plain or
masked. Unpacking is exact if and only if every lane's sum lies in ``[-2**(k-1), 2**(k-1) - 1]``; a lane that overflows
wraps modulo ``2**k`` and moves only the next lane, by one. `choose_lane_bits` prevents overflows for a given cohort::

    layout = LaneLayout(dimension=10, lane_bits=16, meta_words=1)
    total = layout.pack(first, meta_a) + layout.pack(second, meta_b)
    values, meta = layout.unpack(total)  # first + second, meta_a + meta_b

A layout with a checksum has one more value word, ``sum(r_j * v_j) mod 2**64`` for fixed pseudo-random ``r_j``. The
checksum is linear too, so `LaneLayout.unpack` detects a sum that wrapped, and the lanes need no guard bit.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import RejectReason, RemoteProtocolError

WORD_BITS: Final = 64
MIN_LANE_BITS: Final = 4
MAX_QUANTIZATION_BITS: Final = 16

_CHUNK_WORDS: Final = 1 << 14
"""The scratch buffer for a chunk (128 KiB) fits in the L2 cache of a small processor."""

Words = NDArray[np.uint64]
Values = NDArray[np.signedinteger[Any]]


def levels(bits: int) -> int:
    """Return the largest magnitude of a signed ``bits``-bit symbol. The range is symmetric.

    Raises:
        ValueError: ``bits`` is not in 2..16.
    """
    if not 2 <= bits <= MAX_QUANTIZATION_BITS:
        raise ValueError(f"`bits` must be between 2 and {MAX_QUANTIZATION_BITS}, not {bits}")
    return (1 << (bits - 1)) - 1


def choose_lane_bits(bits: int, cohort_cap: int, guard_bits: int = 1, *, noise: int = 0) -> int:
    """Return the widest lane of the cheapest layout in which a full cohort cannot overflow.

    The rule is ``cohort_cap * (2**(bits-1) - 1) + noise <= 2**(k-1-guard_bits) - 1``. Widths with the same number of
    lanes per word cost the same, so the widest of them is chosen.

    Args:
        bits: signed quantization bits, 2..16.
        cohort_cap: maximum number of contributions that will ever be added.
        guard_bits: bits kept free, so that a wrong sum fails the range check instead of looking valid.
        noise: how far noise may move a lane beyond the contributions (`accumulator.RingNoise.slack`).

    Raises:
        ValueError: an argument is out of range, or no lane of 64 bits is wide enough.
    """
    if cohort_cap < 1 or guard_bits < 0:
        raise ValueError(f"cohort_cap must be at least 1 and guard_bits at least 0, not {cohort_cap} and {guard_bits}")
    needed_bits = (cohort_cap * levels(bits) + noise).bit_length() + 1 + guard_bits
    if needed_bits > WORD_BITS:
        noise_text = f" with noise up to {noise}" if noise else ""
        raise ValueError(
            f"{cohort_cap} contributions of {bits} bits{noise_text} need {needed_bits}-bit lanes, "
            "but a word has only 64 bits"
        )
    lanes = WORD_BITS // max(needed_bits, MIN_LANE_BITS)
    return WORD_BITS // lanes


@dataclass(frozen=True, slots=True)
class LaneLayout:
    """The position of every coordinate and meta word in a vector's words.

    Attributes:
        dimension: number of coordinates D; 0 in a round without training.
        lane_bits: k, width of a lane in bits, 4..64.
        meta_words: whole words after the value words.
        checksum: whether the last value word is a checksum of the coordinates.
    """

    dimension: int
    lane_bits: int
    meta_words: int = 0
    checksum: bool = False

    def __post_init__(self) -> None:
        if (
            min(self.dimension, self.meta_words) < 0
            or not self.dimension + self.meta_words
            or not MIN_LANE_BITS <= self.lane_bits <= WORD_BITS
        ):
            raise ValueError(f"the lane layout is invalid: {self}")

    @property
    def lanes(self) -> int:
        """L, lanes per word."""
        return WORD_BITS // self.lane_bits

    @property
    def lane_words(self) -> int:
        """n_w, words that carry coordinates."""
        return -(-self.dimension // self.lanes)

    @property
    def value_words(self) -> int:
        """Words before the meta words: the lanes and the checksum."""
        return self.lane_words + self.checksum

    @property
    def n_words(self) -> int:
        """W, the total number of words."""
        return self.value_words + self.meta_words

    @property
    def lane_max(self) -> int:
        """Largest sum that a lane can hold."""
        return (1 << (self.lane_bits - 1)) - 1

    @property
    def lane_min(self) -> int:
        """Smallest sum that a lane can hold."""
        return -(1 << (self.lane_bits - 1))

    def zeros(self) -> Words:
        """Return an empty sum: uint64 of shape (n_words,)."""
        return np.zeros(self.n_words, dtype=np.uint64)

    def pack(self, values: Values, meta: Words, *, wrap: bool = False) -> Words:
        """Return one contribution as words.

        Args:
            values: signed integers, shape (dimension,).
            meta: uint64, shape (meta_words,).
            wrap: as for `add`.

        Returns:
            uint64, shape (n_words,).

        Raises:
            RemoteProtocolError: WRONG_SHAPE, or OUT_OF_RANGE if a value does not fit a lane.
        """
        words = self.zeros()
        self.add(words, values, meta, wrap=wrap)
        return words

    def add(self, words: Words, values: Values, meta: Words, *, negate: bool = False, wrap: bool = False) -> None:
        """Add one contribution to ``words`` in place (or subtract it), using at most 128 KiB of scratch memory.

        Args:
            words: uint64, shape (n_words,); changed only if nothing is raised.
            values: signed integers, shape (dimension,).
            meta: uint64, shape (meta_words,).
            negate: subtract instead.
            wrap: accept values of any size, and wrap them as the ring wraps sums, so that packing stays additive. Noise
                needs this, because it must not be clipped.

        Raises:
            RemoteProtocolError: WRONG_SHAPE, or OUT_OF_RANGE if a value does not fit a lane.
        """
        self.check_words(words)
        if values.shape != (self.dimension,) or values.dtype.kind != "i":
            detail = f"expected {self.dimension} integer values, got {values.dtype} of shape {values.shape}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if meta.shape != (self.meta_words,) or meta.dtype != np.uint64:
            detail = f"expected {self.meta_words} uint64 metadata words, got {meta.dtype} of shape {meta.shape}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if not wrap and (int(values.min(initial=0)) < self.lane_min or int(values.max(initial=0)) > self.lane_max):
            raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, f"a value does not fit in {self.lane_bits} bits")
        n = self.lane_words
        combine = np.subtract if negate else np.add
        scratch = np.empty(min(_CHUNK_WORDS, n), dtype=np.int64)
        for start in range(0, n, _CHUNK_WORDS):
            stop = min(start + _CHUNK_WORDS, n)
            for i in range(self.lanes):
                part = values[i * n + start : min(i * n + stop, self.dimension)]
                # A negative value borrows 1 from the next higher lane. `unpack` undoes that.
                lane = scratch[: part.size]
                lane[:] = part
                if i:
                    np.left_shift(lane, np.int64(i * self.lane_bits), out=lane)
                target = words[start : start + part.size]
                combine(target, lane.view(np.uint64), out=target)
        tail = words[n:]
        combine(tail, np.concatenate((_checksum(values), meta)) if self.checksum else meta, out=tail)

    def unpack(self, words: Words) -> tuple[Values, Words]:
        """Return the lanes' sums and the meta words.

        Args:
            words: uint64, shape (n_words,); not changed.

        Returns:
            The sums, shape (dimension,), int32 for lanes of up to 32 bits, int64 for wider ones; and a copy of the
            meta words, uint64 of shape (meta_words,).

        Raises:
            RemoteProtocolError: WRONG_SHAPE, or WRAPPED if the checksum does not match.
        """
        self.check_words(words)
        n = self.lane_words
        k = self.lane_bits
        out: Values = np.empty(self.dimension, dtype=np.int32 if k <= 32 else np.int64)
        sign_shift = np.int64(WORD_BITS - k)
        lane_shift = np.uint64(k % WORD_BITS)
        for start in range(0, n, _CHUNK_WORDS):
            stop = min(start + _CHUNK_WORDS, n)
            remaining = words[start:stop].copy()
            for i in range(self.lanes):
                # Shift left, then right with the sign: the lowest k bits, sign-extended.
                lane = (remaining.view(np.int64) << sign_shift) >> sign_shift
                part = out[i * n + start : min(i * n + stop, self.dimension)]
                part[:] = lane[: part.size]
                remaining -= lane.view(np.uint64)
                remaining >>= lane_shift
        if self.checksum and _checksum(out)[0] != words[n]:
            raise RemoteProtocolError(RejectReason.WRAPPED, f"the sum's {k}-bit lanes do not match its checksum")
        return out, words[self.value_words :].copy()

    def check_words(self, words: Words) -> None:
        """Raise RemoteProtocolError (WRONG_SHAPE) unless ``words`` is uint64 of shape (n_words,)."""
        if words.shape != (self.n_words,) or words.dtype != np.uint64:
            detail = f"expected {self.n_words} uint64 words, got {words.dtype} of shape {words.shape}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)


def _checksum(values: Values) -> Words:
    """Return ``sum(r_j * v_j) mod 2**64`` as uint64 of shape (1,). ``r_j`` is SplitMix64's output j for the seed 0."""
    total = np.zeros(1, dtype=np.uint64)
    for start in range(0, values.size, _CHUNK_WORDS):
        part = values[start : start + _CHUNK_WORDS].astype(np.int64).view(np.uint64)
        r = np.arange(start + 1, start + 1 + part.size, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
        r = (r ^ (r >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        r = (r ^ (r >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        total += ((r ^ (r >> np.uint64(31))) * part).sum(keepdims=True)
    return total
