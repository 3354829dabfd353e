"""The meta words of an update, which are summed with its values: counts, weights, metrics and clip statistics.

Each meta word is one whole uint64 word after the lanes (`lanes.LaneLayout.meta_words`), a non-negative integer; numbers
with a fraction are in fixed point. In order:

====================  =========================================================================================
count                 1
weight                w, 1..weight_cap
examples              training examples seen, over all epochs
training_loss         mean training loss times w, in units of 2**-16
holdout_examples      examples held out
holdout_score         sum of their scores under the round's starting version, in units of 2**-16
holdout_loss          sum of their losses, in units of 2**-16
log2_work             log2 of w times examples, in units of 2**-8, within 0..64
clipped  (T words)    per tensor, clipped coordinates
log2_rms (T words)    per tensor, log2 of the weighted delta's rms plus 24, in units of 2**-8, within 0..32
baseline (2 words)    if the plan's query asks for them: holdout_examples and holdout_score of the trivial baseline
comparison (3 words)  if requested: holdout_examples, and the summed scores of the plan's model and the release
original (2 words)    if requested: holdout_examples, and the summed score of the imported model's original
profile               the data profile, if requested (`fleetfed.shared.aggregate.profile`)
release_counts        the release's counts of predictions, instead of ``comparison`` if the metric needs them
original_counts       the same for the original, if requested
counts                the counts of predictions, if the query asks for them (`fleetfed.shared.aggregate.counts`)
answer                the answer to a data query (`fleetfed.shared.aggregate.answers`)
====================  =========================================================================================

One contribution's word is below 2**46, so that the sum over the largest cohort (100,000, below 2**17) stays below
2**63. A larger loss or error is clamped. An accuracy or F1 above 1 is rejected.

Under differential privacy, every number that leaves a device would have to be clipped, noised and charged to the
budget. So only the count is sent (`private_meta`). It needs no noise, because participation is public.

Every statistic is a ratio of two sums, so no tier ever averages averages. Averaging log2_rms gives the logarithm of the
geometric mean. One outlier moves it little, especially as each value is clamped to a range of 32.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

import numpy as np

from fleetfed.shared.aggregate.answers import ANSWER_FORMATS
from fleetfed.shared.aggregate.counts import count_words, decode_counts, encode_counts, sum_capped_counts
from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.aggregate.profile import ProfileSum, decode_profile, encode_profile, profile_words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.scoring.counts import Counts
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import DataQuery
from fleetfed.shared.wire.metric import Metric

_FIXED_POINT_SCALE: Final = 1 << 16
_LOG2_FIXED_POINT_SCALE: Final = 1 << 8
_MIN_LOG2_RMS: Final = -24
_LOG2_RMS_RANGE: Final = 32
_MAX_UINT64_VALUE_PER_DEVICE: Final = (1 << 46) - 1
_HOLDOUT_WORDS_SLICE: Final = slice(4, 7)
_MIN_BLINDED_HOLDOUT_COUNT: Final = 1 << 36
"""No real sum has this many held-out examples. A blinded word is lower with a probability of 2**-28."""
_SCALAR_UINT64_COUNT: Final = 8
_MAX_LOG2_WEIGHTED_EXAMPLES: Final = 64
BASELINE_UINT64_COUNT: Final = 2
COMPARISON_UINT64_COUNT: Final = 3
ORIGINAL_UINT64_COUNT: Final = 2
DP_META_UINT64_COUNT: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The scores of a plan's model and of the active release on the same held-out examples, of one device or of many.

    Attributes:
        examples: The number of these examples.
        candidate, release: The mean of the compared metric for each version.
        original: The same for the file that the model was imported from; None unless it was scored on all examples.
    """

    examples: int
    candidate: float
    release: float
    original: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """The meta of one device's update.

    Attributes:
        weight: w, at least 1.
        examples: training examples seen, over all epochs.
        training_loss: mean loss over these examples.
        holdout_examples: examples held out; 0 for none.
        holdout_score: mean metric over the held-out examples; 0 if there are none.
        holdout_loss: mean loss over the held-out examples; 0 if there are none.
        holdout_baseline: the trivial baseline's mean error on the held-out examples; None if it was not measured.
        clipped: per tensor, from `quantize.Quantized`.
        log2_rms: per tensor, from `quantize.Quantized`.
        comparison: both scores of the plan's comparison; None if the device has neither.
        profile: the data profile, as `encode_profile` takes it.
        answer: the words that answer a data query.
        counts, release_counts, original_counts: the counts of predictions of the plan's model, of the release and of
            the original, as `encode_counts` takes them.
    """

    weight: int = 1
    examples: int = 0
    training_loss: float = 0.0
    holdout_examples: int = 0
    holdout_score: float = 0.0
    holdout_loss: float = 0.0
    holdout_baseline: float | None = None
    clipped: tuple[int, ...] = ()
    log2_rms: tuple[float, ...] = ()
    comparison: Comparison | None = None
    profile: tuple[float, ...] = ()
    answer: tuple[int, ...] = ()
    counts: tuple[float, ...] = ()
    release_counts: tuple[float, ...] = ()
    original_counts: tuple[float, ...] = ()


class Report(Enum):
    """The parts of a `MetaSum` that decisions depend on."""

    HOLDOUT = auto()
    PROFILE = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class MetaSum:
    """The meta of ``count`` contributions, as means and totals.

    Attributes:
        count: the number of contributions.
        weight: summed weights.
        examples: total training examples seen.
        training_loss: weighted mean of the devices' training losses. Under differential privacy, this field and all
            later ones except ``counts`` are None, 0 or empty.
        holdout_examples: total held-out examples.
        holdout_score: mean metric over all held-out examples; None if there are none.
        holdout_loss: mean loss over all held-out examples; None if there are none.
        holdout_baseline: the trivial baseline's mean error; None unless it was measured on all held-out examples.
        clipped: per tensor, the fraction of the coordinates of all contributions that were clipped.
        log2_rms: per tensor, mean over the contributions.
        work: geometric mean of ``examples * weight / weight_cap``.
        comparison, profile, counts, release_counts, original_counts: answers to the plan's analytics query; None if no
            device gave one.
        answer: the summed answers to a data query.
        unconfirmed: the parts that come from so few masked sums that one device may have forged them.
    """

    count: int
    weight: int
    examples: int
    training_loss: float | None
    holdout_examples: int
    holdout_score: float | None
    holdout_loss: float | None
    holdout_baseline: float | None = None
    clipped: tuple[float, ...]
    log2_rms: tuple[float, ...]
    work: float = 0.0
    comparison: Comparison | None = None
    profile: ProfileSum | None = None
    answer: tuple[int, ...] = ()
    counts: Counts | None = None
    release_counts: Counts | None = None
    original_counts: Counts | None = None
    unconfirmed: frozenset[Report] = frozenset()


class _Sections(NamedTuple):
    """The positions of the optional words. A slice is empty if the plan does not ask for its words."""

    baseline: slice
    comparison: slice
    original: slice
    profile: slice
    release_counts: slice
    original_counts: slice
    counts: slice
    answer: slice


@dataclass(frozen=True, slots=True)
class MetaLayout:
    """The number of a model's meta words, and their bounds.

    Attributes:
        sizes: the number of coordinates in each tensor; empty in a round without training.
        weight_cap: largest weight that the plan allows.
        private: whether the round is differentially private, so that the count is the only word.
        metric: the model's metric.
        analytics: the plan's analytics query, or None.
        query: the data query that is the round's purpose, or None.
    """

    sizes: tuple[int, ...]
    weight_cap: int = 1
    private: bool = False
    metric: Metric = Metric.ACCURACY
    analytics: AnalyticsQuery | None = None
    query: DataQuery | None = None

    def __post_init__(self) -> None:
        if min(self.sizes, default=1) < 1 or not 1 <= self.weight_cap <= _MAX_UINT64_VALUE_PER_DEVICE:
            raise ValueError(f"the metadata layout is invalid: {self}")

    @property
    def words(self) -> int:
        """The number of meta words."""
        if self.private:
            return DP_META_UINT64_COUNT
        return meta_words(len(self.sizes), self.analytics) + self._answer_words

    @property
    def _answer_words(self) -> int:
        return ANSWER_FORMATS[self.query.kind].words(self.query) if self.query else 0

    @property
    def _requested_analytics(self) -> AnalyticsQuery:
        return self.analytics or AnalyticsQuery()

    @property
    def _sections(self) -> _Sections:
        lengths = (*_analytics_lengths(self._requested_analytics), self._answer_words)
        edges = accumulate(lengths, initial=meta_words(len(self.sizes)))
        return _Sections(*(slice(start, stop) for start, stop in pairwise(edges)))

    @property
    def _holdout_groups(self) -> list[slice]:
        """The groups of words that consist of a number of held-out examples, followed by sums over those examples."""
        if self.private:
            return []
        sections = self._sections
        return _present(_HOLDOUT_WORDS_SLICE, sections.baseline, sections.comparison, sections.original)

    @property
    def _blinded_groups(self) -> list[slice]:
        """The groups of words that a device may lack without declining. Each begins with a count."""
        return [] if self.private else [*self._holdout_groups, *_present(self._sections.original_counts)]

    def encode(self, contribution: Contribution) -> Words:
        """Return one contribution's meta words: uint64 of shape (words,).

        Losses, errors and totals that exceed a word are clamped to its maximum.

        Raises:
            ValueError: a number is out of range or NaN, or a tuple has the wrong length.
        """
        assert not self.private
        c = contribution
        t = len(self.sizes)
        if not 1 <= c.weight <= self.weight_cap or c.examples < 0:
            raise ValueError(f"the weight ({c.weight}) or the example count ({c.examples}) is out of range")
        if not 0 <= c.holdout_examples <= _MAX_UINT64_VALUE_PER_DEVICE:
            raise ValueError(f"the number of held-out examples ({c.holdout_examples}) is out of range")
        score = c.holdout_score
        if not self.metric.lower_is_better:
            # A mean of ones can exceed 1 by a rounding error.
            if not 0 <= score <= 1 + 1e-6:
                raise ValueError(f"expected the {self.metric} to be between 0 and 1, found {score}")
            score = min(score, 1.0)
        if len(c.clipped) != t or len(c.log2_rms) != t:
            raise ValueError(f"expected {t} clip counts and {t} RMS values, got {len(c.clipped)} and {len(c.log2_rms)}")
        if any(not 0 <= n <= size for n, size in zip(c.clipped, self.sizes, strict=True)):
            raise ValueError("the number of clipped values exceeds the size of the tensor")
        if len(c.answer) != self._answer_words or not all(
            0 <= word <= _MAX_UINT64_VALUE_PER_DEVICE for word in c.answer
        ):
            raise ValueError(
                f"the answer has {len(c.answer)} words, "
                f"expected {self._answer_words} between 0 and {_MAX_UINT64_VALUE_PER_DEVICE}"
            )
        requested = self._requested_analytics
        words = [
            1,
            c.weight,
            min(c.examples, _MAX_UINT64_VALUE_PER_DEVICE),
            _to_fixed_point(c.training_loss * c.weight),
            c.holdout_examples,
            _to_fixed_point(score * c.holdout_examples),
            _to_fixed_point(c.holdout_loss * c.holdout_examples),
            round(min(math.log2(max(c.weight * c.examples, 1)), _MAX_LOG2_WEIGHTED_EXAMPLES) * _LOG2_FIXED_POINT_SCALE),
            *c.clipped,
            *(_encode_log2_rms(value) for value in c.log2_rms),
            *(_encode_mean(c.holdout_baseline, c.holdout_examples) if requested.baseline else ()),
            *_encode_comparison(requested, c.comparison),
            *encode_profile(requested, c.profile),
            *encode_counts(requested.release_counts, c.release_counts),
            *encode_counts(requested.original_counts, c.original_counts),
            *encode_counts(requested.counts, c.counts),
            *c.answer,
        ]
        return np.array(words, dtype=np.uint64)

    def decode(self, words: Words, *, count: int | None = None) -> MetaSum:
        """Decode the summed meta words.

        Args:
            words: uint64, shape (words,).
            count: the number of contributions according to the signed list. None trusts the count word.

        Raises:
            RemoteProtocolError: WRONG_SHAPE, BELOW_MINIMUM (no contribution at all) or OUT_OF_RANGE, naming the word.
        """
        if words.shape != (self.words,) or words.dtype != np.uint64:
            detail = f"expected {self.words} uint64 metadata words, got {words.dtype} of shape {words.shape}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if self.private:
            return self._decode_private(int(words[0]), count)
        values = [int(word) for word in words]
        requested = self._requested_analytics
        sections = self._sections
        n, weight, examples, training_loss, holdout_examples, score, loss, work = values[:_SCALAR_UINT64_COUNT]
        t = len(self.sizes)
        clipped = values[_SCALAR_UINT64_COUNT : _SCALAR_UINT64_COUNT + t]
        logs = values[_SCALAR_UINT64_COUNT + t : meta_words(t)]
        _check_count(n, count)
        _check_range("weight", weight, n, n * self.weight_cap)
        for name, value in (("examples", examples), ("training_loss", training_loss), ("holdout_loss", loss)):
            _check_range(name, value, 0, n * _MAX_UINT64_VALUE_PER_DEVICE)
        _check_range("log2_work", work, 0, n * _MAX_LOG2_WEIGHTED_EXAMPLES * _LOG2_FIXED_POINT_SCALE)
        _check_range("holdout_examples", holdout_examples, 0, n * _MAX_UINT64_VALUE_PER_DEVICE)
        _check_range(
            "holdout_score",
            score,
            0,
            n * _MAX_UINT64_VALUE_PER_DEVICE if self.metric.lower_is_better else holdout_examples * _FIXED_POINT_SCALE,
        )
        for i, (size, value, log) in enumerate(zip(self.sizes, clipped, logs, strict=True)):
            _check_range(f"clipped[{i}]", value, 0, n * size)
            _check_range(f"log2_rms[{i}]", log, 0, n * _LOG2_RMS_RANGE * _LOG2_FIXED_POINT_SCALE)
        answer = tuple(values[sections.answer])
        if self.query:
            ANSWER_FORMATS[self.query.kind].check(self.query, answer, count=n)
        return MetaSum(
            count=n,
            weight=weight,
            examples=examples,
            training_loss=training_loss / _FIXED_POINT_SCALE / weight,
            holdout_examples=holdout_examples,
            holdout_score=score / _FIXED_POINT_SCALE / holdout_examples if holdout_examples else None,
            holdout_loss=loss / _FIXED_POINT_SCALE / holdout_examples if holdout_examples else None,
            holdout_baseline=_decode_mean("baseline", values[sections.baseline], holdout_examples, n)
            if requested.baseline
            else None,
            clipped=tuple(value / (n * size) for value, size in zip(clipped, self.sizes, strict=True)),
            log2_rms=tuple(log / _LOG2_FIXED_POINT_SCALE / n + _MIN_LOG2_RMS for log in logs),
            work=2.0 ** (work / _LOG2_FIXED_POINT_SCALE / n) / self.weight_cap,
            comparison=_decode_comparison(requested, values[sections.comparison], values[sections.original], n),
            profile=decode_profile(requested, values[sections.profile], count=n),
            answer=answer,
            counts=decode_counts(requested.counts, values[sections.counts], count=n),
            release_counts=decode_counts(requested.release_counts, values[sections.release_counts], count=n),
            original_counts=decode_counts(requested.original_counts, values[sections.original_counts], count=n),
        )

    def blind_missing_holdout(self, words: Words, randomness: Callable[[int], bytes]) -> Words:
        """Return a contribution's words for a masked sum, with random held-out words if it has no such examples.

        If such a device sent zeros, the sum would expose the scores of the remaining devices, which may be fewer than
        the minimum cohort. One random word makes that word of the sum random, so a sum shows held-out scores only if
        all of its devices contributed. The baseline, the comparison and the original's score are blinded separately,
        because some trainers report scores but none of these.

        Args:
            words: uint64 of shape (words,). Not changed.
            randomness: returns the given number of unpredictable bytes.
        """
        blinded = words.copy()
        for group in self._blinded_groups:
            if not words[group.start]:
                blinded[group] = np.frombuffer(randomness(words[group].nbytes), dtype=np.uint64)
        return blinded

    def clear_blinded_holdout(self, words: Words) -> None:
        """Zero the held-out words of an unmasked sum in place, if a device has blinded them."""
        for group in self._blinded_groups:
            if words[group.start] >= _MIN_BLINDED_HOLDOUT_COUNT:
                words[group] = 0

    def cap_holdout(self, total: Words, device_words: Sequence[Words]) -> Words:
        """Return summed words in which no contribution has more held-out examples than the median one.

        A device reports its own number of examples and correct predictions. With this cap, one false report among three
        or more devices moves the accuracy by at most that device's share.

        Args:
            total: sum of the words, uint64 of shape (words,).
            device_words: the words of every contribution in ``total``.
        """
        capped = total.copy()
        sections = self._sections
        for group in _present(sections.release_counts, sections.original_counts, sections.counts):
            capped[group] = sum_capped_counts([words[group] for words in device_words])
        for group in self._holdout_groups:
            capped[group] = _cap_group(total[group], [words[group] for words in device_words])
        return capped

    def _decode_private(self, n: int, count: int | None) -> MetaSum:
        _check_count(n, count)
        return MetaSum(
            count=n,
            weight=n,
            examples=0,
            training_loss=None,
            holdout_examples=0,
            holdout_score=None,
            holdout_loss=None,
            clipped=(),
            log2_rms=(),
        )


def private_meta(count: int = 1) -> Words:
    """Return the meta words of ``count`` contributions under differential privacy: uint64 of shape (1,)."""
    return np.array([count], dtype=np.uint64)


def meta_words(tensors: int, analytics: AnalyticsQuery | None = None) -> int:
    """Return the number of meta words for a model of this many tensors, in a plan with this analytics query."""
    words = _SCALAR_UINT64_COUNT + 2 * tensors
    if analytics is not None:
        words += sum(_analytics_lengths(analytics))
    return words


def _analytics_lengths(analytics: AnalyticsQuery) -> tuple[int, ...]:
    """Return the lengths of the answers to an analytics query, in the order of `_Sections`."""
    return (
        BASELINE_UINT64_COUNT * analytics.baseline,
        COMPARISON_UINT64_COUNT * analytics.compares_means,
        ORIGINAL_UINT64_COUNT * analytics.has_original_mean,
        profile_words(analytics),
        count_words(analytics.release_counts),
        count_words(analytics.original_counts),
        count_words(analytics.counts),
    )


def _present(*groups: slice) -> list[slice]:
    return [group for group in groups if group.stop > group.start]


def _cap_group(total: Words, device_words: Sequence[Words]) -> Words:
    """Apply `MetaLayout.cap_holdout` to one group of words."""
    counts = sorted(int(words[0]) for words in device_words if words[0])
    if len(counts) < 2:
        return total
    max_examples = counts[(len(counts) - 1) // 2]
    sums = [int(value) for value in total]
    for words in device_words:
        examples, *reported_sums = (int(value) for value in words)
        if examples > max_examples:
            sums[0] -= examples - max_examples
            for index, value in enumerate(reported_sums, start=1):
                sums[index] -= value - value * max_examples // examples
    return np.array(sums, dtype=np.uint64)


def _encode_mean(mean: float | None, examples: int) -> tuple[int, int]:
    return (0, 0) if mean is None else (examples, _to_fixed_point(mean * examples))


def _decode_mean(
    name: str, words: Sequence[int], expected_examples: int, count: int, *, max_sum: int | None = None
) -> float | None:
    examples, total = words
    _check_range(f"{name}_examples", examples, 0, count * _MAX_UINT64_VALUE_PER_DEVICE)
    _check_range(f"{name}_score", total, 0, count * _MAX_UINT64_VALUE_PER_DEVICE if max_sum is None else max_sum)
    # A mean over different examples than the model's would not be comparable.
    return total / _FIXED_POINT_SCALE / examples if 0 < examples == expected_examples else None


def _encode_comparison(analytics: AnalyticsQuery, comparison: Comparison | None) -> tuple[int, ...]:
    """Return the words of the comparison, followed by those of the original."""
    if not analytics.compares_means:
        return ()
    c = comparison or Comparison(examples=0, candidate=0.0, release=0.0)
    original = _encode_mean(c.original, c.examples) if analytics.has_original_mean else ()
    return c.examples, _to_fixed_point(c.candidate * c.examples), _to_fixed_point(c.release * c.examples), *original


def _decode_comparison(
    analytics: AnalyticsQuery, words: Sequence[int], original_words: Sequence[int], count: int
) -> Comparison | None:
    if not words:
        return None
    is_fraction = analytics.compare is None or not analytics.compare.metric.lower_is_better

    def max_score(examples: int) -> int:
        return examples * _FIXED_POINT_SCALE if is_fraction else min(count, examples) * _MAX_UINT64_VALUE_PER_DEVICE

    examples, candidate, release = words
    _check_range("compared_examples", examples, 0, count * _MAX_UINT64_VALUE_PER_DEVICE)
    _check_range("candidate_score", candidate, 0, max_score(examples))
    _check_range("release_score", release, 0, max_score(examples))
    original = None
    if original_words:
        original = _decode_mean("original", original_words, examples, count, max_sum=max_score(original_words[0]))
    if not examples:
        return None
    return Comparison(
        examples=examples,
        candidate=candidate / _FIXED_POINT_SCALE / examples,
        release=release / _FIXED_POINT_SCALE / examples,
        original=original,
    )


def _to_fixed_point(value: float) -> int:
    if not value >= 0:
        raise ValueError(f"a loss or error metric must be a non-negative number, not {value}")
    return round(min(value * _FIXED_POINT_SCALE, float(_MAX_UINT64_VALUE_PER_DEVICE)))


def _encode_log2_rms(value: float) -> int:
    if math.isnan(value):
        raise ValueError("log2_rms is NaN")
    return round((min(max(value - _MIN_LOG2_RMS, 0.0), float(_LOG2_RMS_RANGE))) * _LOG2_FIXED_POINT_SCALE)


def _check_count(n: int, count: int | None) -> None:
    if n == 0 and count in (None, 0):
        raise RemoteProtocolError(RejectReason.BELOW_MINIMUM, "the sum has no contributions")
    if count is not None and n != count:
        detail = f"the contribution count in the sum is {n}, expected {count}"
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, detail)


def _check_range(name: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        detail = f"{name} is {value}, but it must be between {low} and {high}"
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, detail)
