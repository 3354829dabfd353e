"""The meta words that carry a data profile. They are summed and masked like all others.

The first word is ``devices``. Three words follow for each feature:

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
from fleetfed.shared.wire.analytics import AnalyticsQuery

_FIXED_POINT_SCALE: Final = 1 << 20
_UINT64_VALUE_LIMIT_PER_DEVICE: Final = 1 << 46
"""One contribution's word is below this, like every meta word."""
_SIGN_OFFSET: Final = _UINT64_VALUE_LIMIT_PER_DEVICE // 2


@dataclass(frozen=True, slots=True, kw_only=True)
class ProfileSum:
    """The data profiles of several devices; each device counts once.

    Attributes:
        devices: the number of devices that sent a profile.
        means, variances: the mean and variance of each feature over the devices, in the order of
            `AnalyticsQuery.features`.
    """

    devices: int
    means: tuple[float, ...]
    variances: tuple[float, ...]


def profile_words(analytics: AnalyticsQuery) -> int:
    """Return the number of words in the data profile that a query asks for."""
    return bool(analytics.features) + 3 * analytics.features


def encode_profile(analytics: AnalyticsQuery, profile: Sequence[float]) -> list[int]:
    """Return one device's words. Numbers beyond what a word holds, about 33 million, are clamped.

    Args:
        analytics: the plan's analytics query.
        profile: ``analytics.features`` finite numbers; empty if the device made none.
    """
    if not analytics.features or not profile:
        return [0] * profile_words(analytics)
    words = [1]
    for feature in profile:
        value = min(max(round(feature * _FIXED_POINT_SCALE), -_SIGN_OFFSET), _SIGN_OFFSET - 1)
        words += (value + _SIGN_OFFSET, *divmod(value * value, _UINT64_VALUE_LIMIT_PER_DEVICE))
    return words


def decode_profile(analytics: AnalyticsQuery, words: Sequence[int], *, count: int) -> ProfileSum | None:
    """Decode the summed words of ``count`` devices, or return None if none of them made a profile.

    Raises:
        RemoteProtocolError: `OUT_OF_RANGE`: the sums are impossible for the given number of devices.
    """
    if not analytics.features:
        return None
    classes = analytics.classes
    devices = words[0]
    _require(
        devices <= count and max(words) <= devices * (_UINT64_VALUE_LIMIT_PER_DEVICE - 1),
        "the data profile has a value that is too large",
    )
    if not devices:
        return None
    sums = [word - devices * _SIGN_OFFSET for word in words[1::3]]
    squares = [high * _UINT64_VALUE_LIMIT_PER_DEVICE + low for high, low in zip(words[2::3], words[3::3], strict=True)]
    # This stays in integers: floats would lose a small variance next to a large mean.
    spreads = [devices * square - total * total for total, square in zip(sums, squares, strict=True)]
    _require(min(spreads) >= 0 and (devices > 1 or not any(spreads)), "the data profile has an impossible variance")
    # Each share may have been rounded up.
    shares_fit = min(sums[:classes], default=0) >= 0 and sum(sums[:classes]) <= devices * (_FIXED_POINT_SCALE + classes)
    _require(shares_fit, "the class fractions do not form a histogram")
    scale = devices * _FIXED_POINT_SCALE
    return ProfileSum(
        devices=devices,
        means=tuple(total / scale for total in sums),
        variances=tuple(spread / scale**2 for spread in spreads),
    )


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, problem)
