"""The meta words that answer a plan's `AnalyticsQuery`. They are summed and masked like all others.

If the analytics query compares two versions, there are six words:

==================  ===========================================================================
devices             1 if the device compared them; else this word and the next five are 0
examples            held-out examples that both were scored on
newer, older        sum of each version's metric over these, in units of 2**-20
better, worse       1 if the newer version is better, or worse, on this device
==================  ===========================================================================

If it asks for a data profile, there is one word and three more per feature:

==================  ===========================================================================
devices             1 if the device made a profile; else all of these words are 0
value               the feature in units of 2**-20, plus 2**45 so that it is not negative
high, low           the square of the feature in the same units, as two digits of 46 bits
==================  ===========================================================================

The squares give the variance between devices, and so the sampling error of a mean over some of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import MAX_COMPARED, AnalyticsQuery
from fleetfed.shared.wire.metric import Metric

_UNIT: Final = 1 << 20
_BASE: Final = 1 << 46
"""One contribution's word is below this, like every meta word."""
_ZERO: Final = _BASE // 2
COMPARISON_WORDS: Final = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The scores of two versions on the same held-out examples, of one device or of many.

    Attributes:
        devices, examples: how many there are.
        newer, older: mean metric of each version.
        better, worse: devices on which the newer version is better, and worse.
    """

    devices: int = 1
    examples: int
    newer: float
    older: float
    better: int
    worse: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ProfileSum:
    """The data profiles of several devices; each device counts once.

    Attributes:
        devices: how many there are.
        means, variances: the mean and variance of each feature over the devices, in the order of
            `AnalyticsQuery.features`.
    """

    devices: int
    means: tuple[float, ...]
    variances: tuple[float, ...]


def analytics_words(analytics: AnalyticsQuery) -> int:
    """Return the number of words that answer an analytics query."""
    return COMPARISON_WORDS * bool(analytics.compare) + bool(analytics.features) + 3 * analytics.features


def encode_analytics(analytics: AnalyticsQuery, comparison: Comparison | None, profile: Sequence[float]) -> list[int]:
    """Return one device's words. Numbers beyond what a word holds, about 33 million, are clamped.

    Args:
        analytics: the plan's analytics query.
        comparison: the scores of its two versions, or None if the device made no comparison.
        profile: ``analytics.features`` finite numbers; empty if the device made none.
    """
    words = [0] * COMPARISON_WORDS * bool(analytics.compare)
    if words and comparison is not None:
        sums = (round(mean * comparison.examples * _UNIT) for mean in (comparison.newer, comparison.older))
        words = [1, comparison.examples, *(min(each, _BASE - 1) for each in sums), comparison.better, comparison.worse]
    if analytics.features and profile:
        words.append(1)
        for feature in profile:
            value = min(max(round(feature * _UNIT), -_ZERO), _ZERO - 1)
            words += (value + _ZERO, *divmod(value * value, _BASE))
    return words + [0] * (analytics_words(analytics) - len(words))


def decode_analytics(
    analytics: AnalyticsQuery, words: Sequence[int], *, count: int, metric: Metric
) -> tuple[Comparison | None, ProfileSum | None]:
    """Decode the summed words of ``count`` devices. A measurement that no device made is None.

    Raises:
        RemoteProtocolError: `OUT_OF_RANGE`: this many devices cannot have sent these words.
    """
    start = COMPARISON_WORDS * bool(analytics.compare)
    return (
        _decode_comparison(words[:start], count, metric) if analytics.compare else None,
        _decode_profile(words[start:], count, analytics.classes) if analytics.features else None,
    )


def _decode_comparison(words: Sequence[int], count: int, metric: Metric) -> Comparison | None:
    devices, examples, newer, older, better, worse = words
    largest = examples * _UNIT if metric is Metric.ACCURACY else devices * (_BASE - 1)
    _require(better + worse <= devices <= count, "the comparison counts more devices than there are contributors")
    _require(
        devices <= examples <= devices * MAX_COMPARED, f"the comparison's example count ({examples}) is out of range"
    )
    _require(max(newer, older) <= largest, "the score of a compared version is too large")
    if not devices:
        return None
    scale = examples * _UNIT
    return Comparison(
        devices=devices, examples=examples, newer=newer / scale, older=older / scale, better=better, worse=worse
    )


def _decode_profile(words: Sequence[int], count: int, classes: int) -> ProfileSum | None:
    devices = words[0]
    _require(devices <= count and max(words) <= devices * (_BASE - 1), "the data profile has a value that is too large")
    if not devices:
        return None
    sums = [word - devices * _ZERO for word in words[1::3]]
    squares = [high * _BASE + low for high, low in zip(words[2::3], words[3::3], strict=True)]
    # This stays in integers: floats would lose a small variance next to a large mean.
    spreads = [devices * square - total * total for total, square in zip(sums, squares, strict=True)]
    _require(min(spreads) >= 0 and (devices > 1 or not any(spreads)), "the data profile has an impossible variance")
    # Each share may have been rounded up.
    shares_fit = min(sums[:classes], default=0) >= 0 and sum(sums[:classes]) <= devices * (_UNIT + classes)
    _require(shares_fit, "the class fractions do not form a histogram")
    scale = devices * _UNIT
    return ProfileSum(
        devices=devices,
        means=tuple(total / scale for total in sums),
        variances=tuple(spread / scale**2 for spread in spreads),
    )


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, problem)
