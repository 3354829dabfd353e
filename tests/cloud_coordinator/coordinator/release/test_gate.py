"""The rule of the release gate."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.release import advice
from fleetfed.cloud_coordinator.coordinator.release.gate import (
    LARGE_ACCURACY_DROP,
    Decision,
    Evidence,
    PairedScores,
    decide,
)
from fleetfed.shared.wire.metric import Metric


def paired(candidate: float, release: float, metric: Metric = Metric.ACCURACY) -> PairedScores:
    return PairedScores(metric=metric, candidate=candidate, release=release, release_version=1, held_out=True)


def decision(candidate: float, release: float, metric: Metric = Metric.ACCURACY, *, lost: float = 0.0) -> Decision:
    return decide(Evidence(version=2, scores=paired(candidate, release, metric)), lost=lost, tolerance=0.01)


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


@pytest.mark.long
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


def test_flawed_candidate_is_unusable_even_with_a_better_score() -> None:
    scores = paired(0.9, 0.5)
    result = decide(Evidence(version=2, scores=scores, flaw="it only guesses"), lost=0.0, tolerance=0.01)
    assert result == Decision(version=2, scores=scores, rejection="it only guesses", is_unusable=True)


def test_candidate_that_needs_no_comparison_passes_and_inherits_the_used_tolerance() -> None:
    assert decide(Evidence(version=2, continues_release=True), lost=0.004, tolerance=0.01) == Decision(
        version=2, lost=0.004
    )


@pytest.mark.parametrize(("candidate", "lost"), [(0.375, 0.375), (0.625, 0.125), (1.0, 0.0)])
def test_passing_candidate_uses_up_tolerance_if_worse_and_wins_it_back_if_better(candidate: float, lost: float) -> None:
    scores = paired(candidate, 0.5)
    assert decide(Evidence(version=2, scores=scores), lost=0.25, tolerance=0.5) == Decision(
        version=2, scores=scores, lost=lost
    )


@pytest.mark.parametrize("candidate", [0.895, 0.9])
def test_candidate_that_must_gain_is_rejected_if_it_is_only_within_the_tolerance(candidate: float) -> None:
    scores = paired(candidate, 0.9)
    result = decide(Evidence(version=2, scores=scores, must_gain=True), lost=0.0, tolerance=0.01)
    rejection = f"{scores}, and a model that can forget must score better"
    assert result == Decision(version=2, scores=scores, rejection=rejection, lacks_gain=True)


@pytest.mark.parametrize(("difference", "is_tie"), [(1e-6, True), (2e-6, False)])
def test_scores_that_differ_by_at_most_a_millionth_are_a_tie(difference: float, is_tie: bool) -> None:
    worse = decide(Evidence(version=2, scores=paired(0, difference)), lost=0.0, tolerance=0.0)
    assert (not worse.rejection) == is_tie
    better = decide(Evidence(version=2, scores=paired(difference, 0), must_gain=True), lost=0.0, tolerance=0.0)
    assert bool(better.rejection) == is_tie


@pytest.mark.parametrize(("drop", "is_unusable"), [(LARGE_ACCURACY_DROP, False), (LARGE_ACCURACY_DROP + 0.01, True)])
def test_rejected_candidate_is_unusable_only_beyond_a_large_drop(drop: float, is_unusable: bool) -> None:
    scores = paired(0, drop)
    result = decide(Evidence(version=2, scores=scores), lost=0.0, tolerance=0.01)
    assert result == Decision(version=2, scores=scores, rejection=str(scores), is_unusable=is_unusable)


@pytest.mark.parametrize("drop", [0.005, 0.01])
def test_rejection_within_the_tolerance_names_the_earlier_losses(drop: float) -> None:
    result = decision(0, drop, lost=0.008)
    assert result.rejection == f"{result.scores}, and earlier releases have used up the rest of the tolerance"


def test_rejection_rounds_ratios_of_the_devices_counts() -> None:
    assert "its recall is 0.43, but release 1 scores 0.71 on" in decision(3 / 7, 5 / 7, Metric.RECALL).rejection


ASKED = {"scorable_release": 1, "asked_release": 1}
PASSED = Decision(version=2, lost=0.004)


def waits(reason: str) -> Decision:
    return Decision(version=2, rejection=reason)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"is_validated": True}, waits(advice.NOT_VALIDATED_REASON)),
        ({"is_validated": True, "scorable_release": 1}, waits(advice.NOT_VALIDATED_REASON)),
        ({"lacks_balanced_score": True}, waits(advice.NO_BALANCED_SCORE_REASON)),
        ({"scorable_release": 1, "skips_comparison": True}, waits(advice.NOT_ASKED_REASON)),
        (ASKED, waits(advice.NOT_ANSWERED_REASON)),
        (ASKED | {"is_far_below_checkpoint": True}, waits(advice.NOT_ANSWERED_REASON)),
        (ASKED | {"devices_never_compare": True}, PASSED),
        (ASKED | {"flaw": "it guesses"}, Decision(version=2, rejection="it guesses", is_unusable=True)),
        (
            {"is_far_below_checkpoint": True},
            Decision(version=2, rejection="it scores far worse than the checkpoint", is_unusable=True),
        ),
        ({"scorable_release": 1}, None),
        ({"scorable_release": 3, "asked_release": 1, "skips_comparison": True}, None),
        ({"continues_release": False, "flaw": "it guesses"}, None),
    ],
)
def test_candidate_without_a_comparison(facts: dict[str, Any], expected: Decision | None) -> None:
    evidence = Evidence(version=2, **{"continues_release": True} | facts)
    assert decide(evidence, lost=0.004, tolerance=0.01) == expected


@pytest.mark.parametrize(("active", "is_decided"), [(1, True), (3, False)])
def test_devices_scores_count_only_if_they_are_of_the_active_release(active: int, is_decided: bool) -> None:
    evidence = Evidence(version=4, scores=paired(0.9, 0.5), scorable_release=active, asked_release=3)
    assert (decide(evidence, lost=0.0, tolerance=0.01) is not None) == is_decided
