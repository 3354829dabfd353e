"""The rule of the release gate."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.release.gate import Decision, PairedScores, decide
from fleetfed.shared.wire.metric import Metric


def decision(candidate: float, release: float, metric: Metric = Metric.ACCURACY, *, lost: float = 0.0) -> Decision:
    scores = PairedScores(metric=metric, candidate=candidate, release=release, release_version=1, held_out=True)
    return decide(2, scores, flaw="", lost=lost, tolerance=0.01)


@pytest.mark.parametrize(
    ("candidate", "release", "metric", "passes"),
    [
        (0.89, 0.9, Metric.ACCURACY, True),
        (0.889, 0.9, Metric.ACCURACY, False),
        (202, 200, Metric.ERROR, True),
        (203, 200, Metric.ERROR, False),
        (0, 0, Metric.LOSS, True),
    ],
)
def test_candidate_passes_within_a_point_or_a_percent(
    candidate: float, release: float, metric: Metric, passes: bool
) -> None:
    assert (not decision(candidate, release, metric).rejection) == passes


@given(st.lists(st.floats(-0.02, 0.02), max_size=30))
def test_no_release_on_fixed_data_is_more_than_the_tolerance_below_the_best(changes: list[float]) -> None:
    released = best = 0.5
    lost = 0.0
    for change in changes:
        result = decision(released + change, released, lost=lost)
        if not result.rejection:
            released += change
            lost = result.lost
        best = max(best, released)
        assert lost == pytest.approx(best - released, abs=1e-9)
        assert lost < 0.0101


def test_equal_candidate_passes_after_the_tolerance_was_lowered() -> None:
    assert not decision(0.9, 0.9, lost=0.05).rejection


def test_rejection_within_the_tolerance_names_the_earlier_losses() -> None:
    assert "earlier releases have used up" in decision(0.895, 0.9, lost=0.008).rejection


def test_rejection_rounds_ratios_of_the_devices_counts() -> None:
    assert "its recall is 0.43, but release 1 scores 0.71 on" in decision(3 / 7, 5 / 7, Metric.RECALL).rejection
