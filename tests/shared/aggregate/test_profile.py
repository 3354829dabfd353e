"""Data profiles add up, and impossible ones are rejected."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.aggregate.profile import decode_profile, encode_profile, profile_words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import AnalyticsQuery

ANALYTICS = AnalyticsQuery(classes=2, channels=1)


def added(*each: list[int]) -> list[int]:
    assert {len(words) for words in each} == {profile_words(ANALYTICS)}
    assert all(0 <= word < 2**46 for words in each for word in words)
    return list(map(sum, zip(*each, strict=True)))


@pytest.mark.long
@given(st.lists(st.tuples(st.floats(0, 1), st.floats(-3e7, 3e7), st.floats(0, 3e7)), min_size=1, max_size=8))
def test_analytics_sum_decodes_to_mean_and_variance_of_responding_devices(
    drawn: list[tuple[float, float, float]],
) -> None:
    profiles = [(share, 1 - share, mean, deviation) for share, mean, deviation in drawn]
    words = added(*(encode_profile(ANALYTICS, profile) for profile in (*profiles, ())))
    summed = decode_profile(ANALYTICS, words, count=len(profiles) + 1)
    assert summed is not None
    assert summed.devices == len(profiles)
    np.testing.assert_allclose(summed.means, np.mean(profiles, axis=0), atol=1e-6)
    np.testing.assert_allclose(np.sqrt(summed.variances), np.std(profiles, axis=0), atol=1e-6)


def test_oversized_analytics_values_are_clamped_and_still_decode() -> None:
    words = added(encode_profile(ANALYTICS, (0.5, 0.5, -1e30, 1e30)))
    assert decode_profile(ANALYTICS, words, count=1) is not None


def test_inflated_analytics_words_are_rejected_as_out_of_range() -> None:
    honest = encode_profile(ANALYTICS, (0.5, 0.5, -3.0, 2.0))
    lies = [[word + (at == place) * 2**30 for at, word in enumerate(honest)] for place in range(len(honest))]
    for words in (
        *lies,
        encode_profile(ANALYTICS, (0.9, 0.9, 0, 0)),
        encode_profile(ANALYTICS, (-1, 2, 0, 0)),
    ):
        with pytest.raises(RemoteProtocolError) as caught:
            decode_profile(ANALYTICS, words, count=1)
        assert caught.value.reason is RejectReason.OUT_OF_RANGE
