"""Answers to an analytics query add up, and impossible ones are rejected."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.aggregate.analytics import Comparison, analytics_words, decode_analytics, encode_analytics
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import AnalyticsQuery, VersionRef
from fleetfed.shared.wire.metric import Metric

ANALYTICS = AnalyticsQuery(classes=2, channels=1, compare=(VersionRef(version=2, sha256=bytes(32)),) * 2)
BETTER = Comparison(examples=10, newer=0.9, older=0.5, better=1, worse=0)


def added(*each: list[int]) -> list[int]:
    assert {len(words) for words in each} == {analytics_words(ANALYTICS)}
    assert all(0 <= word < 2**46 for words in each for word in words)
    return list(map(sum, zip(*each, strict=True)))


@given(st.lists(st.tuples(st.floats(0, 1), st.floats(-3e7, 3e7), st.floats(0, 3e7)), min_size=1, max_size=8))
def test_analytics_sum_decodes_to_mean_and_variance_of_responding_devices(
    drawn: list[tuple[float, float, float]],
) -> None:
    profiles = [(share, 1 - share, mean, deviation) for share, mean, deviation in drawn]
    words = added(*(encode_analytics(ANALYTICS, None, profile) for profile in (*profiles, ())))
    comparison, summed = decode_analytics(ANALYTICS, words, count=len(profiles) + 1, metric=Metric.ACCURACY)
    assert comparison is None
    assert summed is not None
    assert summed.devices == len(profiles)
    np.testing.assert_allclose(summed.means, np.mean(profiles, axis=0), atol=1e-6)
    np.testing.assert_allclose(np.sqrt(summed.variances), np.std(profiles, axis=0), atol=1e-6)


def test_scores_are_weighted_by_examples_and_each_device_has_one_vote() -> None:
    worse = Comparison(examples=30, newer=0.5, older=0.7, better=0, worse=1)
    words = added(*(encode_analytics(ANALYTICS, each, ()) for each in (BETTER, worse, None)))
    expected = Comparison(devices=2, examples=40, newer=0.6, older=0.65, better=1, worse=1)
    assert decode_analytics(ANALYTICS, words, count=3, metric=Metric.ACCURACY) == (expected, None)


def test_oversized_analytics_values_are_clamped_and_still_decode() -> None:
    huge = Comparison(examples=100, newer=1e30, older=0.0, better=0, worse=1)
    words = added(encode_analytics(ANALYTICS, huge, (0.5, 0.5, -1e30, 1e30)))
    assert None not in decode_analytics(ANALYTICS, words, count=1, metric=Metric.ERROR)


def test_inflated_analytics_words_are_rejected_as_out_of_range() -> None:
    honest = encode_analytics(ANALYTICS, BETTER, (0.5, 0.5, -3.0, 2.0))
    lies = [[word + (at == place) * 2**30 for at, word in enumerate(honest)] for place in range(len(honest))]
    for words in (
        *lies,
        encode_analytics(ANALYTICS, None, (0.9, 0.9, 0, 0)),
        encode_analytics(ANALYTICS, None, (-1, 2, 0, 0)),
    ):
        with pytest.raises(RemoteProtocolError) as caught:
            decode_analytics(ANALYTICS, words, count=1, metric=Metric.ACCURACY)
        assert caught.value.reason is RejectReason.OUT_OF_RANGE
