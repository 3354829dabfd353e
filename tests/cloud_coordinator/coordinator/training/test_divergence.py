"""Covers what is divergence, and what is honest training on uneven data."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.training.divergence import (
    LOW_VERSIONS_IN_A_ROW_TO_DIVERGE,
    DivergenceVerdict,
    MeasuredOn,
    Quality,
    QualityHistory,
    adjust_for_new_data,
    judge,
)
from fleetfed.cloud_coordinator.coordinator.training.guard import changed_settings

VALIDATION: Final = (
    """
    13 24 23 34 38 51 58 43 30 43 46 59 55 65 69 74 75 70 86 79 82 85 81 84 77 87 86 87 79 89 84 86 91 92 91 93 94
    85 91 85 93 91 95 93 80 90 90 90 90 92 96 92 91 97 96 95 92 94 93 96 93 92 97 92 95 97 90 92 96 92 91 96 95 95
    96 94 88 96 97 96 94 94 97 91 95 92 96 99 96 95 98 96 97 96 91 96 95 96 97 95 97
    """,
    """
    12 23 37 43 40 52 42 51 74 59 72 56 70 78 68 78 64 70 64 66 78 83 77 67 82 87 89 92 91 92 82 85 88 91 92 87 95
    84 90 87 85 92 94 88 94 94 92 96 89 90 87 91 95 94 95 91 92 93 96 92 96 96 93 96 96 96 88 95 96 92 94 96 96 95
    94 94 96 97 96 91 93 93 95 96 97 94 96 96 96 94 93 94 95 93 91 93 95 95 93 95 94
    """,
    """
    10 23 30 42 36 40 54 60 54 61 42 65 56 74 67 74 70 67 80 82 70 73 69 71 78 77 82 82 80 83 87 83 82 86 73 77 83
    85 82 85 83 82 88 88 85 89 88 87 91 89 91 88 85 87 90 92 87 91 91 92 92 89 91 85 89 93 91 93 88 92 92 93 92 90
    92 92 94 92 93 92 92 93 93 93 93 90 92 93 93 94 94 93 92 94 94 94 92 94 93 95 92
    """,
    """
    6 33 42 44 39 48 51 50 62 72 43 67 60 75 75 67 75 70 72 76 75 86 79 81 77 75 62 77 67 81 86 82 85 81 83 90 87
    86 82 90 80 91 86 91 89 89 87 93 89 87 90 86 86 82 87 90 90 89 89 92 84 91 86 91 92 93 91 91 93 93 83 93 87 93
    94 92 94 94 92 92 93 93 94 90 91 90 90 91 93 91 94 93 92 92 92 90 93 91 92 94 94
    """,
    """
    10 17 43 29 43 63 42 57 52 63 63 70 54 75 73 86 81 70 77 81 85 82 74 85 87 86 79 75 84 86 87 88 91 82 88 79 90
    90 84 84 90 86 85 90 88 91 85 87 86 86 84 92 89 90 92 91 89 87 87 86 88 91 93 89 88 87 92 91 90 91 93 94 93 92
    92 94 91 93 93 92 93 91 92 92 92 94 92 93 92 92 93 91 93 92 92 92 93 94 91 93 92
    """,
)
"""Accuracy in percent on a validation set, version by version: ten devices, Dirichlet 0.1, half of them in each of 100
rounds, five seeds."""
HOLDOUT: Final = (
    """
    1 15 8 47 15 38 65 28 4 28 48 67 27 68 60 69 58 67 76 90 71 88 84 76 66 81 95 84 79 83 97 79 92 88 91 93 86 87
    92 80 89 95 89 85 84 96 84 85 85 92 93 95 89 94 93 89 92 91 93 97 97 90 89 92 97 95 90 89 92 95 88 95 94 90 94
    86 88 97 92 96 95 93 87 89 87 86 95 94 97 96 94 92 90 95 92 98 96 95 92 95
    """,
    """
    9 29 48 55 25 68 47 48 83 39 67 58 54 76 81 69 63 77 54 74 83 80 66 74 85 90 91 89 91 94 84 86 85 93 91 87 93
    87 92 91 86 90 95 91 93 97 92 94 89 88 89 94 95 93 93 94 92 96 95 95 94 94 95 93 95 97 92 95 95 86 95 97 96 97
    92 96 96 96 99 95 91 95 93 96 97 95 97 97 98 94 97 93 94 97 99 98 96 96 90 94
    """,
    """
    7 31 40 42 75 58 67 45 54 68 53 92 61 62 76 84 82 68 71 93 78 90 68 70 74 78 95 91 82 83 90 90 72 88 91 67 86
    90 92 91 96 78 94 82 90 94 92 88 94 86 97 96 85 92 96 93 90 92 94 93 95 88 92 80 95 95 96 88 98 94 91 95 95 90
    95 96 98 94 95 97 89 94 96 97 98 92 95 94 93 96 95 97 87 95 95 92 99 97 93 96
    """,
    """
    6 46 7 29 38 56 54 59 54 58 35 66 68 84 65 61 85 61 77 76 73 80 87 60 77 63 81 83 91 79 86 80 87 67 83 89 80
    92 81 92 79 94 87 89 84 93 90 91 93 90 92 91 69 89 80 92 93 92 89 96 86 94 80 92 89 94 94 92 96 92 82 95 83 97
    96 94 96 96 96 94 94 93 94 94 97 88 87 93 93 99 96 93 94 89 95 92 97 96 93 98
    """,
    """
    12 16 41 15 41 53 50 80 64 60 64 75 28 68 62 86 95 54 92 80 74 79 67 87 84 82 86 75 85 93 83 93 93 66 82 68 95
    89 90 84 87 94 87 96 88 95 89 95 96 95 83 90 96 90 95 91 95 93 96 94 88 94 95 94 95 87 97 94 94 87 97 97 93 98
    90 94 88 98 94 92 93 93 95 93 95 94 93 95 95 96 99 93 96 98 98 93 95 96 93 94
    """,
)
"""The same versions on the held-out examples of the devices of each round, about 130."""


def quality(
    version: int,
    accuracy: float | None,
    *,
    loss: float | None = None,
    on: MeasuredOn = MeasuredOn.VALIDATION,
    examples: int = 360,
    devices: int = 0,
    chance: float = 0.1,
) -> Quality:
    return Quality(
        version=version,
        on=on,
        accuracy=accuracy,
        loss=loss,
        examples=examples,
        devices=devices,
        chance=chance,
        guessing=math.log(10),
    )


def play(
    accuracies: Iterable[float], *, examples: int = 360, devices: int = 0, chance: float = 0.1
) -> DivergenceVerdict:
    """Judge versions in turn, up to the first divergence."""
    verdict = DivergenceVerdict(QualityHistory())
    for version, accuracy in enumerate(accuracies, 1):
        verdict = judge(verdict.standing, quality(version, accuracy, examples=examples, devices=devices, chance=chance))
        if verdict.divergence:
            break
    return verdict


@pytest.mark.parametrize(("series", "devices"), [*((s, 0) for s in VALIDATION), *((s, 5) for s in HOLDOUT)])
def test_normal_non_iid_training_is_not_flagged_as_divergence(series: str, devices: int) -> None:
    accuracies = [int(percent) / 100 for percent in series.split()]
    assert len(accuracies) >= 100
    assert play(accuracies, examples=130 if devices else 359, devices=devices).divergence == ""


@pytest.mark.parametrize("series", VALIDATION)
@pytest.mark.parametrize("after", [30, 60, 100])
def test_sudden_accuracy_drop_is_flagged_immediately(series: str, after: int) -> None:
    accuracies = [int(percent) / 100 for percent in series.split()][:after]
    verdict = play([*accuracies, 0.09])
    assert "fell to 0.090" in verdict.divergence
    assert verdict.standing.recent[-1].version == after


def test_divergence_of_a_pretrained_model_is_flagged_immediately() -> None:
    assert play([0.97, 0.1]).divergence
    assert not play([0.97, 0.7, 0.75]).divergence


def test_slow_accuracy_decay_is_flagged_as_divergence() -> None:
    decay = [0.95 - 0.02 * step for step in range(40)]
    verdict = play([0.95] * 5 + decay)
    assert "from a stable level of 0.950" in verdict.divergence


def test_noisy_accuracy_needs_consecutive_low_scores_for_divergence() -> None:
    swinging = [0.1, 0.6, 0.1, 0.7, 0.8, 0.8, 0.8, 0.8, 0.8]
    assert not play([*swinging, *[0.2] * (LOW_VERSIONS_IN_A_ROW_TO_DIVERGE - 1), 0.8]).divergence
    assert play([*swinging, *[0.2] * LOW_VERSIONS_IN_A_ROW_TO_DIVERGE]).divergence


@pytest.mark.parametrize(
    ("before", "after"), [([0.1, 0.96], 0.09), ([0.1, 0.5, 0.7, 0.8], 0.45)], ids=["to chance", "while rising"]
)
def test_a_fall_that_lasts_is_divergence_in_a_short_run(before: list[float], after: float) -> None:
    assert not play(
        [*before, *[after] * (LOW_VERSIONS_IN_A_ROW_TO_DIVERGE - 1), before[-1]], examples=40, devices=2
    ).divergence
    verdict = play([*before, *[after] * LOW_VERSIONS_IN_A_ROW_TO_DIVERGE], examples=40, devices=2)
    assert "has not recovered" in verdict.divergence
    assert verdict.standing.restore_order[0] == len(before)


def test_a_return_from_two_lucky_scores_is_not_divergence_in_a_run_that_swings() -> None:
    """The end of an honest run in `bench.learning.swings`."""
    scores = [0.48, 0.54, 0.64, 0.52, 0.67, 0.47, 0.61, 0.37, 0.79, 0.78, 0.51, 0.54, 0.38, 0.54, 0.61]
    assert not play([0.4, 0.34, 0.17, *scores], examples=140, devices=7).divergence


@pytest.mark.parametrize(("honest", "chance"), [(0.4, 0.1), (0.55, 0.5)])
def test_one_false_high_score_is_not_the_start_of_a_fall(honest: float, chance: float) -> None:
    assert not play([honest, 1.0, *[honest] * 10], chance=chance).divergence


def test_drop_to_majority_class_accuracy_is_flagged_as_divergence() -> None:
    """Always naming a class that nine of ten examples have is worth 0.9 and nothing."""
    assert play([0.99] * 6 + [0.9], examples=10_000, chance=0.9).divergence
    assert not play([0.99] * 6 + [0.9], examples=10_000, chance=0.1).divergence


def test_drop_on_too_few_examples_or_devices_is_not_divergence() -> None:
    assert not play([0.9] * 6 + [0.4], examples=12).divergence
    assert play([0.9] * 6 + [0.4], examples=200).divergence
    # Two hundred examples of two devices say little more than a few of each.
    assert not play([0.1, 0.9, 0.9, 0.55], examples=200, devices=2).divergence


@pytest.mark.parametrize(("before", "after"), [([0.9] * 6, 0.65), ([0.1, 0.5, 0.7, 0.8], 0.2)], ids=["held", "rising"])
def test_a_large_fall_is_divergence_even_on_two_devices(before: list[float], after: float) -> None:
    verdict = play([*before, after], examples=200, devices=2)
    assert verdict.divergence
    assert verdict.standing.restore_order[0] == len(before)


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf])
def test_non_finite_loss_is_divergence_even_in_the_first_version(loss: float) -> None:
    assert "not finite" in judge(QualityHistory(), quality(1, 0.9, loss=loss)).divergence


def test_exploding_loss_is_detected_without_accuracy() -> None:
    def version(number: int, loss: float) -> Quality:
        return quality(number, None, loss=loss, on=MeasuredOn.TRAINING)

    standing = judge(judge(QualityHistory(), version(1, 3.0)).standing, version(2, 0.4)).standing
    assert not judge(standing, version(3, 20.0)).divergence
    assert "never exceeded 3" in judge(standing, version(3, 40.0)).divergence


@pytest.mark.parametrize(("scores", "level"), [((0.8,), 0.8), ((0.85, 0.95) * 10, 0.9), ((1.0,), 0.9)])
def test_easier_data_raise_the_level_only_by_what_harder_data_have_taken(
    scores: tuple[float, ...], level: float
) -> None:
    standing = play([0.9] * 6).standing
    for score in scores:
        standing = adjust_for_new_data(standing, 0.9, quality(7, score))
    assert standing.level == pytest.approx(level)


def test_scores_on_other_data_are_not_compared() -> None:
    standing = play([0.95] * 6).standing
    verdict = judge(standing, quality(7, 0.1, on=MeasuredOn.HOLDOUT))
    assert not verdict.divergence
    assert verdict.standing.on is MeasuredOn.HOLDOUT


def test_rollback_target_is_the_latest_version_at_the_stable_level() -> None:
    assert play([0.9, 0.95, 0.92, 0.93, 0.94, 0.1]).standing.restore_order[0] == 5
    # The fifth had suffered already.
    assert play([0.9, 0.95, 0.92, 0.93, 0.94, 0.7, 0.1]).standing.restore_order[0] == 5


@given(st.lists(st.floats(0, 1), max_size=30), st.floats(0, 0.9), st.integers(1, 10_000))
def test_non_decreasing_accuracy_is_never_flagged_as_divergence(
    accuracies: list[float], chance: float, examples: int
) -> None:
    assert not play(sorted(accuracies), chance=chance, examples=examples).divergence


def test_settings_that_changed_most_come_first() -> None:
    before = {"training.learning_rate": "0.05", "training.epochs": "1", "mode": "plain", "labels.a": "x"}
    now = {"training.learning_rate": "1000.0", "training.epochs": "2", "mode": "secure", "new": "1"}
    assert changed_settings(before, now) == ("training.learning_rate", "training.epochs", "mode")
    assert changed_settings(now, now) == ()
