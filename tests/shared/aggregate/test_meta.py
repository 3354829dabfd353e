from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.aggregate.meta import Contribution, MetaLayout, meta_words
from fleetfed.shared.aggregate.statistics import statistics_words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.metric import Metric

LAYOUT = MetaLayout(sizes=(10, 4), weight_cap=8)
ONE = Contribution(
    weight=4,
    examples=600,
    training_loss=0.5,
    holdout_examples=20,
    holdout_score=0.75,
    holdout_loss=0.25,
    clipped=(1, 0),
    log2_rms=(-7.5, -3.0),
)
#: Position of every word, as the module's table lists them.
COUNT, WEIGHT, EXAMPLES, TRAINING, HELD, SCORE, LOSS, WORK, CLIPPED, RMS = 0, 1, 2, 3, 4, 5, 6, 7, 8, 10


def test_inflated_holdout_count_is_capped_at_the_median() -> None:
    layout = MetaLayout(sizes=(3,), weight_cap=9)

    def words(examples: int, correct: int) -> Words:
        return layout.encode(
            Contribution(
                weight=1,
                examples=1,
                training_loss=0.0,
                holdout_examples=examples,
                holdout_score=correct / max(examples, 1),
                holdout_loss=0.5,
                clipped=(0,),
                log2_rms=(0.0,),
            )
        )

    honest = [words(20, 19), words(24, 24), words(10, 9)]
    each = [*honest, words(10**9, 0), words(0, 0)]
    said = layout.decode(layout.cap_holdout(np.sum(each, axis=0, dtype=np.uint64), each), count=5)
    assert said.holdout_examples == 20 + 20 + 10 + 20
    assert said.holdout_score == pytest.approx((19 + 20 + 9) / 70, abs=1e-4)
    assert said.holdout_loss == pytest.approx(0.5, abs=1e-3)


def test_contribution_encodes_to_the_documented_meta_words() -> None:
    assert LAYOUT.words == meta_words(2) == 12
    assert LAYOUT.encode(ONE).tolist() == [
        1,
        4,
        600,
        2 * 65536,
        20,
        15 * 65536,
        5 * 65536,
        round(math.log2(4 * 600) * 256),
        1,
        0,
        int(16.5 * 256),
        21 * 256,
    ]


def test_accuracy_just_above_one_decodes_as_one() -> None:
    perfect = replace(ONE, holdout_examples=10**6, holdout_score=1 + 1e-7)
    assert LAYOUT.decode(LAYOUT.encode(perfect), count=1).holdout_score == 1


def test_single_contribution_round_trips_through_meta_words() -> None:
    meta = LAYOUT.decode(LAYOUT.encode(ONE), count=1)
    assert (meta.count, meta.weight, meta.examples) == (1, 4, 600)
    assert meta.training_loss == 0.5
    assert meta.holdout_examples == 20
    assert meta.holdout_score == 0.75
    assert meta.holdout_loss == 0.25
    assert meta.clipped == (0.1, 0.0)
    assert meta.log2_rms == (-7.5, -3.0)


contributions = st.builds(
    lambda weight, examples, loss, held, share, held_loss, clipped, logs: Contribution(
        weight=weight,
        examples=examples,
        training_loss=loss,
        holdout_examples=held,
        holdout_score=int(held * share) / max(held, 1),
        holdout_loss=held_loss,
        clipped=clipped,
        log2_rms=logs,
    ),
    st.integers(1, 8),
    st.integers(0, 10**6),
    st.floats(0, 100),
    st.integers(0, 1000),
    st.floats(0, 1),
    st.floats(0, 100),
    st.tuples(st.integers(0, 10), st.integers(0, 4)),
    st.tuples(st.floats(-20, 5), st.floats(-20, 5)),
)


@pytest.mark.long
@given(st.lists(contributions, min_size=1, max_size=8))
def test_sums_decode_to_the_exact_totals_and_means(cohort: list[Contribution]) -> None:
    total = np.stack([LAYOUT.encode(c) for c in cohort]).sum(axis=0, dtype=np.uint64)
    meta = LAYOUT.decode(total, count=len(cohort))
    weight, held = sum(c.weight for c in cohort), sum(c.holdout_examples for c in cohort)
    assert meta.weight == weight
    assert meta.examples == sum(c.examples for c in cohort)
    unit = 2.0**-16
    wanted = sum(c.training_loss * c.weight for c in cohort) / weight
    assert meta.training_loss == pytest.approx(wanted, abs=len(cohort) * unit)
    assert meta.holdout_examples == held
    if held:
        assert meta.holdout_score == sum(round(c.holdout_score * c.holdout_examples) for c in cohort) / held
        wanted = sum(c.holdout_loss * c.holdout_examples for c in cohort) / held
        assert meta.holdout_loss == pytest.approx(wanted, abs=len(cohort) * unit)
    else:
        assert meta.holdout_score is None
        assert meta.holdout_loss is None
    for i in range(2):
        assert meta.log2_rms[i] == pytest.approx(np.mean([c.log2_rms[i] for c in cohort]), abs=2.0**-8)


def test_error_metric_may_exceed_one_and_is_clamped_to_the_word_range() -> None:
    layout = replace(LAYOUT, metric=Metric.ERROR)
    errors = [12.5, 1e300]
    each = [layout.encode(replace(ONE, holdout_score=error)) for error in errors]
    assert layout.decode(each[0]).holdout_score == 12.5
    assert int(each[1][SCORE]) < 2**46
    total = layout.decode(np.sum(each, axis=0, dtype=np.uint64))
    assert total.holdout_score == pytest.approx((20 * 12.5 + 2**30) / 40)


def test_infinite_rms_and_huge_losses_are_clamped_to_the_word_range() -> None:
    words = LAYOUT.encode(replace(ONE, log2_rms=(-math.inf, math.inf), holdout_loss=1e300, training_loss=math.inf))
    meta = LAYOUT.decode(words, count=1)
    assert meta.log2_rms == (-24.0, 8.0)
    assert int(words.max()) < 2**46


def test_the_largest_cohort_cannot_overflow_a_word() -> None:
    words = [int(w) for w in LAYOUT.encode(replace(ONE, holdout_loss=1e300, examples=2**60))]
    assert max(words) * 100_000 < 2**63


@pytest.mark.parametrize(
    "bad",
    [
        {"weight": 0},
        {"weight": 9},
        {"examples": -1},
        {"training_loss": math.nan},
        {"training_loss": -0.1},
        {"holdout_loss": math.nan},
        {"holdout_score": 1.05},
        {"holdout_score": -0.1},
        {"holdout_score": math.nan},
        {"clipped": (11, 0)},
        {"clipped": (1,)},
        {"log2_rms": (0.0, math.nan)},
        {"log2_rms": (0.0,)},
    ],
)
def test_encoding_an_invalid_contribution_raises_value_error(bad: dict) -> None:
    with pytest.raises(ValueError):
        LAYOUT.encode(replace(ONE, **bad))


@pytest.mark.parametrize(
    ("word", "value", "name"),
    [
        (COUNT, 2, "count"),
        (WEIGHT, 0, "weight"),
        (WEIGHT, 9, "weight"),
        (EXAMPLES, 2**46, "examples"),
        (TRAINING, 2**63, "training_loss"),
        (HELD, 2**46, "holdout_examples"),
        (SCORE, 20 * 65536 + 1, "holdout_score"),
        (LOSS, 2**64 - 1, "holdout_loss"),
        (WORK, 64 * 256 + 1, "log2_work"),
        (CLIPPED, 11, r"clipped\[0\]"),
        (CLIPPED + 1, 5, r"clipped\[1\]"),
        (RMS + 1, 32 * 256 + 1, r"log2_rms\[1\]"),
    ],
)
def test_out_of_range_meta_word_is_rejected_with_its_field_name(word: int, value: int, name: str) -> None:
    words = LAYOUT.encode(ONE)
    words[word] = value
    with pytest.raises(RemoteProtocolError, match=name) as error:
        LAYOUT.decode(words, count=1)
    assert error.value.reason is RejectReason.OUT_OF_RANGE


def test_an_empty_sum_and_a_wrong_number_of_words_are_rejected() -> None:
    with pytest.raises(RemoteProtocolError) as error:
        LAYOUT.decode(np.zeros(LAYOUT.words, dtype=np.uint64))
    assert error.value.reason is RejectReason.BELOW_MINIMUM
    with pytest.raises(RemoteProtocolError) as error:
        LAYOUT.decode(np.zeros(LAYOUT.words + 1, dtype=np.uint64))
    assert error.value.reason is RejectReason.WRONG_SHAPE


@pytest.mark.parametrize("last", [(), (0, 0), (-1,), (2**46,)])
def test_an_answer_of_the_wrong_length_or_range_is_not_encoded(last: tuple[int, ...]) -> None:
    layout, others = MetaLayout((), query=StatisticsQuery()), (0,) * (statistics_words(StatisticsQuery()) - 1)
    assert layout.encode(Contribution(answer=(*others, 2**46 - 1))).shape == (layout.words,)
    with pytest.raises(ValueError, match="the answer has"):
        layout.encode(Contribution(answer=others + last))
