"""A tier's running sum of updates: accumulate, subtract, merge and report.

These laws hold bit for bit for any contributions within the capacity. The tests check them as properties:

- order: accumulating in any order gives the same words;
- tree: merging the reports of any partition of the contributions, at any depth, gives the words of the flat sum;
- inverse: accumulate followed by subtract of the same contribution changes nothing, nor does merge followed by unmerge;
- finality: `report` consumes the sum. Every later call raises, so one sum cannot be counted twice.

The laws hold because a word is an integer modulo 2**64 and nothing is ever divided before the end. Memory use does not
depend on the number of contributors. The sum is one vector of words, which may be a memory map. Byte-sized values also
use a 16-bit vector that buffers a few hundred contributions.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.body import decode_body, encode_body, max_body
from fleetfed.shared.aggregate.lanes import WORD_BITS, LaneLayout, Values, Words, levels
from fleetfed.shared.aggregate.meta import MetaLayout, MetaSum
from fleetfed.shared.errors import LocalProtocolError, RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import DataQuery
from fleetfed.shared.wire.metric import Metric

_INT16_MAX: Final = (1 << 15) - 1
_MIN_BUFFERED_CONTRIBUTIONS: Final = 16
"""The 16-bit buffer is used only if it can hold this many contributions. Adding int8 values to it is ten times faster
than packing them into lanes."""
_MAX_BUFFER_BYTES: Final = 8 << 20
"""The memory that the 16-bit buffer may use in addition to the words."""
_MAX_FLEET_DEVICES: Final = 10_000_000
_NOISE_HEADROOM_STDS: Final = 8
"""A lane has room for this many standard deviations of noise. One coordinate in 10**15 exceeds it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RingNoise:
    """The noise in a round's sums in transit. It excludes the noise that the coordinator adds at the end.

    Attributes:
        contribution_std: standard deviation of the noise in each contribution.
        reveal_std: standard deviation of the noise that a leaf gateway adds to each revealed sum.
        sums: maximum number of revealed sums in a round.
    """

    contribution_std: float = 0.0
    reveal_std: float = 0.0
    sums: int = 1

    def slack(self, count: int) -> int:
        """Return how far noise may move a lane in a sum of ``count`` contributions."""
        return math.ceil(
            _NOISE_HEADROOM_STDS * math.sqrt(self.contribution_std**2 * count + self.reveal_std**2 * self.sums)
        )


@dataclass(frozen=True, slots=True)
class Ring:
    """The arithmetic of one round, as its plan fixes it.

    Attributes:
        layout: lanes and meta words.
        meta: the layout and bounds of the meta words.
        bits: signed bits of one contribution's values.
        noise: the noise that the lanes must also hold, or None without differential privacy.
    """

    layout: LaneLayout
    meta: MetaLayout
    bits: int
    noise: RingNoise | None = None

    def __post_init__(self) -> None:
        if self.layout.meta_words != self.meta.words or self.layout.dimension != sum(self.meta.sizes):
            raise ValueError(f"the layout {self.layout} does not match the tensor sizes {self.meta.sizes}")
        levels(self.bits)

    @classmethod
    def of(
        cls,
        sizes: tuple[int, ...],
        *,
        bits: int,
        lane_bits: int,
        weight_cap: int,
        noise: RingNoise | None = None,
        metric: Metric = Metric.ACCURACY,
        analytics: AnalyticsQuery | None = None,
        query: DataQuery | None = None,
        checksum: bool = False,
    ) -> Ring:
        """Return the ring of a plan; ``sizes`` come from the model card."""
        meta = MetaLayout(sizes, weight_cap, noise is not None, metric, analytics, query)
        return cls(LaneLayout(sum(sizes), lane_bits, meta.words, checksum), meta, bits, noise)

    @property
    def capacity(self) -> int:
        """The maximum number of contributions in a sum. It can exceed `safe_count` if a checksum detects overflow."""
        return _MAX_FLEET_DEVICES if self.layout.checksum and self.noise is None else self.safe_count

    @property
    def safe_count(self) -> int:
        """The maximum number of contributions for which no lane can overflow."""
        noiseless_count = self.layout.lane_max // levels(self.bits)
        if self.noise is None or self.limit(noiseless_count) <= self.layout.lane_max:
            return noiseless_count
        low, high = 0, noiseless_count
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if self.limit(middle) <= self.layout.lane_max else (low, middle)
        return low

    def widened(self) -> Ring:
        """Return the same arithmetic with 64-bit lanes, which are wide enough for the sum of any fleet."""
        return replace(self, layout=replace(self.layout, lane_bits=WORD_BITS))

    @property
    def own_limit(self) -> int:
        """The largest magnitude of a value that a device sends."""
        if self.noise is None:
            return levels(self.bits)
        return levels(self.bits) + RingNoise(contribution_std=self.noise.contribution_std).slack(1)

    def limit(self, count: int) -> int:
        """Largest magnitude that a lane's sum of ``count`` contributions can have in transit."""
        return count * levels(self.bits) + (0 if self.noise is None else self.noise.slack(count))


@dataclass(frozen=True, slots=True, eq=False)
class PartialSum:
    """The sum that one tier reports to the next.

    Attributes:
        ring: the arithmetic of the sum.
        words: uint64, shape (ring.layout.n_words,); not to be changed.
        count: the number of contributions in the sum.
    """

    ring: Ring
    words: Words
    count: int

    def values(self) -> Values:
        """Return the lanes' sums, shape (dimension,)."""
        return self.ring.layout.unpack(self.words)[0]

    def in_ring(self, ring: Ring) -> PartialSum:
        """Return the same unmasked sum in a ring with wider lanes."""
        if ring == self.ring:
            return self
        return PartialSum(ring, ring.layout.pack(*self.ring.layout.unpack(self.words)), self.count)

    def meta(self) -> MetaSum:
        """Return the decoded meta words.

        Raises:
            RemoteProtocolError: BELOW_MINIMUM or OUT_OF_RANGE.
        """
        return self.ring.meta.decode(self.words[self.ring.layout.value_words :], count=self.count)


class Accumulator:
    """The sum of one round at one tier.

    Args:
        ring: the plan's arithmetic.
        capacity: maximum number of contributions, which is the plan's cohort limit.
        words: uint64, shape (ring.layout.n_words,), holding zeros or an earlier run's sum. It is updated in place, so
            it may be a memory map. By default, a new vector is allocated.
        count: contributions already in ``words``.

    Raises:
        ValueError: the capacity would let a lane overflow.
    """

    def __init__(self, ring: Ring, *, capacity: int, words: Words | None = None, count: int = 0) -> None:
        if not 1 <= capacity <= ring.capacity:
            raise ValueError(f"capacity must be between 1 and {ring.capacity}, not {capacity}")
        if not 0 <= count <= capacity:
            raise ValueError(f"`count` must be between 0 and the capacity ({capacity}), not {count}")
        self.ring = ring
        self.capacity = capacity
        self._words: Words | None = ring.layout.zeros() if words is None else words
        ring.layout.check_words(self._words)
        self._count = count
        # The buffered part of the sum that is not yet in the words, and its largest possible magnitude.
        self._buffer: Values | None = None
        self._buffer_bound = 0

    @property
    def count(self) -> int:
        """Contributions in the sum."""
        return self._count

    def accumulate(self, values: Values, meta: Words, *, count: int = 1, checked: bool = False) -> None:
        """Add one contribution, or the decoded sum of ``count`` of them.

        Args:
            values: signed integers, shape (dimension,).
            meta: uint64, shape (ring.meta.words,).
            count: the number of contributions in ``values``, according to the signed list.
            checked: whether the caller has checked the ranges of ``values`` and ``meta``. Shapes are always checked.

        Raises:
            RemoteProtocolError: COHORT_FULL, WRONG_SHAPE or OUT_OF_RANGE (a value, or a meta word); the sum is
                unchanged.
            LocalProtocolError: already reported.
        """
        words = self._unreported_words()
        if self._count + count > self.capacity:
            detail = f"{self._count} + {count} contributions exceed the capacity of {self.capacity}"
            raise RemoteProtocolError(RejectReason.COHORT_FULL, detail)
        if not checked:
            self._check(values, meta, count)
        self._add(words, values, meta, count, negate=False)
        self._count += count

    def subtract(self, values: Values, meta: Words, *, count: int = 1) -> None:
        """Subtract what `accumulate` added, since a commit may leave contributors out.

        The caller must ensure that the same values were added before. The accumulator cannot check this.

        Raises:
            RemoteProtocolError: WRONG_SHAPE or OUT_OF_RANGE; the sum is unchanged.
            LocalProtocolError: already reported, or the sum has too few contributions.
        """
        words = self._unreported_words()
        if count > self._count:
            raise LocalProtocolError(
                f"cannot remove more contributions ({count}) than the sum contains ({self._count})"
            )
        self._check(values, meta, count)
        self._add(words, values, meta, count, negate=True)
        self._count -= count

    def merge(self, other: PartialSum) -> None:
        """Add a partial word by word.

        The words may be masked, so their values are not checked here. `check_partial` checks a plain sum's values.

        Raises:
            RemoteProtocolError: COHORT_FULL, or WRONG_SHAPE for another ring; the sum is unchanged.
            LocalProtocolError: already reported.
        """
        words = self._unreported_words()
        self._check_partial(other)
        if other.count < 0 or self._count + other.count > self.capacity:
            detail = f"{self._count} + {other.count} contributions exceed the capacity of {self.capacity}"
            raise RemoteProtocolError(RejectReason.COHORT_FULL, detail)
        words += other.words
        self._count += other.count

    def unmerge(self, other: PartialSum) -> None:
        """Subtract what `merge` added.

        The caller must ensure that the same values were added before. The accumulator cannot check this.

        Raises:
            RemoteProtocolError: WRONG_SHAPE for another ring; the sum is unchanged.
            LocalProtocolError: already reported, or the sum has too few contributions.
        """
        words = self._unreported_words()
        self._check_partial(other)
        if not 0 <= other.count <= self._count:
            raise LocalProtocolError(
                f"the number of contributions to remove must be between 0 and {self._count}, not {other.count}"
            )
        words -= other.words
        self._count -= other.count

    def report(self) -> PartialSum:
        """Return the final sum. Every later call on this object raises.

        Raises:
            LocalProtocolError: already reported.
        """
        words = self._flush()
        self._words = None
        return PartialSum(self.ring, words, self._count)

    def _unreported_words(self) -> Words:
        if self._words is None:
            raise LocalProtocolError("this sum has already been reported")
        return self._words

    def _flush(self) -> Words:
        """Add the buffered part to the words, and return them."""
        words = self._unreported_words()
        if self._buffer_bound:
            assert self._buffer is not None
            # The buffer holds the change since the last flush, which may exceed a lane even if the sum fits. So wrap.
            self.ring.layout.add(words, self._buffer, np.zeros(self.ring.meta.words, dtype=np.uint64), wrap=True)
            self._buffer.fill(0)
            self._buffer_bound = 0
        return words

    def _add(self, words: Words, values: Values, meta: Words, count: int, *, negate: bool) -> None:
        limit = self.ring.limit(count)
        layout = self.ring.layout
        can_buffer = limit * _MIN_BUFFERED_CONTRIBUTIONS <= _INT16_MAX and 2 * layout.dimension <= _MAX_BUFFER_BYTES
        has_valid_shapes = (
            values.shape == (layout.dimension,) and meta.shape == (layout.meta_words,) and meta.dtype == np.uint64
        )
        if not (can_buffer and has_valid_shapes and values.dtype == np.int8):
            layout.add(words, values, meta, negate=negate)
            return
        if self._buffer is None:
            self._buffer = np.zeros(layout.dimension, dtype=np.int16)
        if self._buffer_bound + limit > _INT16_MAX:
            self._flush()
        combine = np.subtract if negate else np.add
        combine(self._buffer, values, out=self._buffer)
        meta_words = words[layout.value_words :]
        combine(meta_words, meta, out=meta_words)
        self._buffer_bound += limit

    def _check_partial(self, other: PartialSum) -> None:
        if other.ring != self.ring:
            detail = f"the partial sum is for {other.ring}, expected {self.ring}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        self.ring.layout.check_words(other.words)

    def _check(self, values: Values, meta: Words, count: int) -> None:
        if count < 1:
            raise RemoteProtocolError(
                RejectReason.BELOW_MINIMUM, f"the contribution count must be at least 1, not {count}"
            )
        self.ring.meta.decode(meta, count=count)
        check_range(values, self.ring.limit(count))


def check_range(values: Values, limit: int, *, secret: bool = False) -> None:
    """Raise RemoteProtocolError (OUT_OF_RANGE) if a value's magnitude exceeds ``limit``.

    The error includes the values' magnitude unless they are ``secret``, since errors reach logs and messages.
    """
    if values.size and (int(values.min()) < -limit or int(values.max()) > limit):
        span = "" if secret else f" (min {values.min()}, max {values.max()})"
        raise RemoteProtocolError(
            RejectReason.OUT_OF_RANGE, f"some values{span} are outside the allowed range of ±{limit}"
        )


def check_partial(partial: PartialSum) -> MetaSum:
    """Check a plain (or unmasked) partial's lanes and meta words against what its count allows; return the meta.

    Raises:
        RemoteProtocolError: BELOW_MINIMUM; WRAPPED if honest contributions may have overflowed a lane; OUT_OF_RANGE for
            any other invalid sum.
    """
    meta = partial.meta()
    try:
        values = partial.values()
    except RemoteProtocolError as error:
        if partial.count > partial.ring.safe_count:
            raise
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, error.detail) from error
    check_range(values, partial.ring.limit(partial.count), secret=partial.ring.noise is not None)
    return meta


def encode_words(partial: PartialSum, *, level: int | None = None) -> bytes:
    """Return a plain partial's words as a body. The lanes are unpacked first, because packed words do not compress.

    Raises:
        ValueError: a lane's sum exceeds what the count allows.
    """
    values, meta = partial.ring.layout.unpack(partial.words)
    return encode_body(values, meta, limit=partial.ring.limit(partial.count), level=level)


def decode_words(body: bytes | bytearray | memoryview, ring: Ring, *, count: int) -> PartialSum:
    """Return the partial that a peer encoded, fully checked.

    Args:
        body: what `encode_words` returned.
        ring: the plan's arithmetic.
        count: contributors that the signed list names, 1..ring.capacity.

    Raises:
        RemoteProtocolError: COHORT_FULL, BELOW_MINIMUM, or what `body.decode_body` and `MetaLayout.decode` raise.
    """
    if count > ring.capacity:
        detail = f"{count} contributions exceed the capacity of {ring.capacity}"
        raise RemoteProtocolError(RejectReason.COHORT_FULL, detail)
    if count < 1:
        raise RemoteProtocolError(RejectReason.BELOW_MINIMUM, f"the contribution count must be at least 1, not {count}")
    layout = ring.layout
    values, meta = decode_body(body, dimension=layout.dimension, limit=ring.limit(count), meta_words=layout.meta_words)
    ring.meta.decode(meta, count=count)
    return PartialSum(ring, layout.pack(values, meta), count)


def encode_masked(partial: PartialSum) -> memoryview:
    """Return a masked partial's words in little-endian wire format. They look random, so they do not compress.

    On a little-endian processor the bytes share the partial's memory, so a large sum is not copied.
    """
    return partial.words.astype("<u8", copy=False).data.cast("B")


def decode_masked(body: bytes | bytearray | memoryview, ring: Ring, *, count: int) -> PartialSum:
    """Return a read-only view of the masked partial that `encode_masked` wrote. Only its size can be checked.

    Args:
        body: the bytes.
        ring: the plan's arithmetic.
        count: contributors that the signed list names, 1..ring.capacity.

    Raises:
        RemoteProtocolError: COHORT_FULL, BELOW_MINIMUM or WRONG_SHAPE.
    """
    if count > ring.capacity:
        detail = f"{count} contributions exceed the capacity of {ring.capacity}"
        raise RemoteProtocolError(RejectReason.COHORT_FULL, detail)
    if count < 1:
        raise RemoteProtocolError(RejectReason.BELOW_MINIMUM, f"the contribution count must be at least 1, not {count}")
    if len(body) != masked_size(ring):
        detail = f"the body is {len(body)} bytes, expected {masked_size(ring)}"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
    return PartialSum(ring, np.frombuffer(body, dtype="<u8").astype(np.uint64, copy=False), count)


def masked_size(ring: Ring) -> int:
    """Return the size in bytes of every masked partial."""
    return 8 * ring.layout.n_words


def max_words_body(ring: Ring, count: int) -> int:
    """Return an upper bound on the size of a valid partial with ``count`` contributors."""
    return max_body(ring.layout.dimension, ring.limit(count), ring.layout.meta_words)
