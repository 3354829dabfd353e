"""The size of what an analytics query requests."""

from __future__ import annotations

from fleetfed.shared.wire.analytics import AnalyticsQuery


def test_a_profile_has_one_number_per_class_and_two_per_channel() -> None:
    assert AnalyticsQuery().features == 0
    assert AnalyticsQuery(classes=10, channels=3).features == 16
