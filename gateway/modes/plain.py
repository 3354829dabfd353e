"""Plain aggregation at a gateway: read every update, check every value and add the integers.

The gateway also leaves out updates whose norm is far larger than the rest of the site's. Each norm is divided by the
update's weight first, since a device with ten times the examples may move the model further. An update is left out if
its norm is five times the median of the others, and also a large fraction of the quantization range, which by default
scales with the model's weights. So no device is left out because all others have converged, or because all updates grow
with the learning rate. A device with much more data than the others lowers its own weight until its update is small
enough (`fleetfed.device.training.weighting`), so the gateway does not have to trust the work that a device reports.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import numpy as np

from fleetfed.gateway.events import CommitArrived, UpdateNorm
from fleetfed.gateway.modes.base import ModeRules, Summation, UpdateSource
from fleetfed.shared.aggregate import robust
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, decode_words, encode_words, max_words_body
from fleetfed.shared.aggregate.body import decode_body, max_body
from fleetfed.shared.aggregate.lanes import Values, Words
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.aggregate.quantize import MIN_OUTLIER_TO_MAX_NORM_RATIO
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import HeaderFields, MessageId, SignedHeader, decode_signed, open_body, parse_header
from fleetfed.shared.wire.messages import Reveal, Robust
from fleetfed.shared.wire.update import PLAIN_MODE_CODE, UpdateExtension

REVEAL_ZSTD_LEVEL: Final = 3
"""A higher level would hardly compress a partial sum further, and would keep the coordinator waiting."""
_MAX_IN_MEMORY_MATRIX_BYTES: Final = 1 << 25
"""A larger matrix of updates is mapped from a file."""


class PlainRules(ModeRules):
    """Rules of a plain round, which guarantees no minimum number of contributors."""

    def summation(self, secrets: bytes) -> Summation:
        """Return an empty `PlainSum`."""
        return PlainSum(self)

    def check_update(self, header: HeaderFields, extension: UpdateExtension) -> None:
        """Reject sealed seeds, and a body that is larger than the plan's values can need."""
        super().check_update(header, extension)
        if (extension.mode, extension.boxes) != (PLAIN_MODE_CODE, ()):
            detail = f"the update has mode {extension.mode}, but the round is plain"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        limit = max_body(self.ring.layout.dimension, self.ring.own_limit, self.ring.meta.words)
        if max(header.body_size, header.raw_size) > limit:
            raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the update exceeds the limit of {limit} bytes")

    def find_outliers(self, lengths: Mapping[str, UpdateNorm]) -> dict[str, float]:
        """Find updates with a far larger norm than the others."""
        return find_outlying_norms(lengths)

    def reveal_work(self, local_count: int) -> int:
        """Return 1, or the number of this site's updates if robust aggregation has to read them again."""
        return 1 if self.plan.robust is Robust.NONE else max(local_count, 1)

    def reveal_limit(self) -> int:
        """Return the maximum size of a reveal with an incompressible sum, in bytes."""
        return limits.max_reveal(max_words_body(self.ring, self.ring.capacity), self.plan.quorum.cohort_cap)

    def open_reveal(self, header: SignedHeader, body: bytes | memoryview) -> tuple[Reveal, PartialSum | None]:
        """Decode a reveal from below, and check every value and the count word."""
        reveal = decode_signed(Reveal, header.fields, body)
        if reveal.reason is not None:
            detail = "a reveal in a plain round must not be a rejection"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if not reveal.has_sum:
            return reveal, None
        return reveal, decode_words(reveal.words, self.ring, count=reveal.count)


class PlainSum(Summation):
    """The sum of updates that the gateway reads.

    Tensors with moving statistics depend on a device's sensor, so norms exclude them.
    """

    def __init__(self, rules: ModeRules) -> None:
        super().__init__(rules)
        self._statistics = rules.plan.train.quantization.statistics if rules.plan.trains else ()
        sizes = self.ring.meta.sizes
        ends = np.cumsum(sizes)
        self._statistics_spans = [slice(int(ends[i]) - sizes[i], int(ends[i])) for i in self._statistics]
        self._meta_words: dict[MessageId, Words] = {}

    def open(self, header: SignedHeader, body: bytes | memoryview) -> tuple[Values, Words]:
        """Decode an update to its integers and meta words, all in the plan's range.

        Raises:
            RemoteProtocolError: `BODY_MISMATCH`, `DECOMPRESSION`, `OUT_OF_RANGE` and anything else that `decode_body`
                raises.
        """
        values, meta = decode_values(open_body(header.fields, body), self.ring)
        self._meta_words[header.fields.message_id] = meta
        return values, meta

    def norm(self, opened: tuple[Values, Words]) -> UpdateNorm | None:
        """Measure an update's norm. Return None if the round does not train, or if it is a DP round.

        DP rounds keep outliers, because their noise would not hide which update was left out.
        """
        meta = self.ring.meta
        if meta.private or not self.rules.plan.trains:
            return None
        values, words = opened
        return measure_norm(
            self._without_statistics(values),
            meta.decode(words, count=1),
            limit=self.ring.own_limit,
            sizes=meta.sizes,
            clips=self.rules.plan.train.quantization.clips,
            statistics=self._statistics,
        )

    def add(self, opened: tuple[Values, Words]) -> None:
        """Add integers."""
        self._local_sum.accumulate(*opened, checked=True)

    def subtract(self, opened: tuple[Values, Words]) -> None:
        """Subtract integers."""
        self._local_sum.subtract(*opened)

    def release(self, local_sum: PartialSum, members: Sequence[MessageId], source: UpdateSource) -> PartialSum:
        """Combine this site's updates by the plan's rule, and limit the weight of each device in the reported accuracy.

        Meta words are always added: a false count or loss is bounded by its range.
        """
        words = local_sum.words
        first_meta_word = self.ring.layout.value_words
        rule = self.rules.plan.robust
        if rule is not Robust.NONE and len(members) >= robust.MIN_ROBUST_INPUTS:
            with self._matrix(members, source) as matrix:
                values = robust.robust_sum(matrix, rule)
            words = self.ring.layout.pack(values, words[first_meta_word:])
        if not self.ring.meta.private:
            meta = self.ring.meta.cap_holdout(words[first_meta_word:], [self._meta_words[member] for member in members])
            words = np.concatenate((words[:first_meta_word], meta))
        return super().release(PartialSum(local_sum.ring, words, local_sum.count), members, source)

    @contextmanager
    def _matrix(self, members: Sequence[MessageId], source: UpdateSource) -> Iterator[robust.Matrix]:
        """Build a matrix of shape (members, dimension) with one stored update per row; on disk if it is large."""
        dtype: Any = np.int8 if self.ring.bits <= 8 else np.int16
        shape = len(members), self.ring.layout.dimension
        with source.scratch() as file:
            small = shape[0] * shape[1] * np.dtype(dtype).itemsize <= _MAX_IN_MEMORY_MATRIX_BYTES
            matrix: robust.Matrix = np.empty(shape, dtype) if small else np.memmap(file, dtype, "w+", shape=shape)
            for row, (header, body) in enumerate(source.updates(members)):
                matrix[row] = decode_values(open_body(parse_header(header).fields, body), self.ring)[0]
            yield matrix

    def _without_statistics(self, values: Values) -> Values:
        """Return a copy with zeros in place of moving statistics."""
        if self._statistics_spans:
            values = values.copy()
            for span in self._statistics_spans:
                values[span] = 0
        return values

    def reveal(self, commit: CommitArrived, local_ids: Sequence[MessageId], source: UpdateSource) -> Reveal:
        """Return the reveal with one compressed sum."""
        partial = self.total(local_ids, source)
        words = encode_words(partial, level=REVEAL_ZSTD_LEVEL)
        return Reveal(plan=commit.plan, commit=commit.header, count=partial.count, words=words)


def decode_values(body: bytes | memoryview, ring: Ring) -> tuple[Values, Words]:
    """Decode a body whose hash was checked.

    Raises:
        RemoteProtocolError: as `PlainSum.open`.
    """
    layout = ring.layout
    values, meta = decode_body(body, dimension=layout.dimension, limit=ring.own_limit, meta_words=layout.meta_words)
    ring.meta.decode(meta, count=1)
    return values, meta


def measure_norm(
    values: Values,
    meta: MetaSum,
    *,
    limit: int,
    sizes: Sequence[int],
    clips: Sequence[float],
    statistics: Collection[int] = (),
) -> UpdateNorm:
    """Measure an update by its values, or by its reported norm before clipping, whichever is larger.

    Args:
        values: integers within ±limit; zeros for moving statistics.
        meta: the update's meta words.
        limit: the largest allowed absolute value.
        sizes, clips: the size and the clip of each tensor.
        statistics: indices of the tensors with moving statistics, which the norm excludes.
    """
    floats = values.astype(np.float32)
    observed = math.sqrt(float(np.dot(floats, floats))) / limit
    reported = math.sqrt(
        sum(
            size * (2.0**rms / clip) ** 2
            for i, (size, rms, clip) in enumerate(zip(sizes, meta.log2_rms, clips, strict=True))
            if i not in statistics
        )
    )
    counted_size = sum(size for i, size in enumerate(sizes) if i not in statistics)
    return UpdateNorm(relative_norm=max(observed, reported) / math.sqrt(counted_size), weight=meta.weight)


def find_outlying_norms(lengths: Mapping[str, UpdateNorm]) -> dict[str, float]:
    """Return the norm of each update of a site that is an outlier, by device, in multiples of the median.

    Args:
        lengths: the norm of each update. With fewer than two updates, the result is empty.
    """
    if len(lengths) < 2:
        return {}
    ratios = robust.ratios_to_median(
        {device: length.relative_norm / length.weight for device, length in lengths.items()}
    )
    return {
        device: ratio
        for device, ratio in ratios.items()
        if ratio > robust.UPDATE_OUTLIER_NORM_TO_MEDIAN_RATIO
        and lengths[device].relative_norm > MIN_OUTLIER_TO_MAX_NORM_RATIO
    }
