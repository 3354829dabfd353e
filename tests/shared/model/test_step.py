"""How far a version may be from the one before: what is measured, what is rejected, and what counts as a way."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.small_models import small_model
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.step import MAX_COUNTED_VERSION_STEPS, StepBound, VersionPath, step_bound, step_rms
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY

FILE, CARD = small_model()
TABLE = CARD.table
ONE, TWO, THREE, OWNED = b"1" * 32, b"2" * 32, b"3" * 32, b"o" * 32


def moved(by: float, file: bytes = FILE) -> bytes:
    """The file with every weight moved by so much: a root mean square of just that."""
    data = bytearray(file)
    write_weights(data, TABLE, read_weights(file, TABLE) + np.float32(by))
    return bytes(data)


def with_value(value: float) -> bytes:
    data = bytearray(FILE)
    weights = read_weights(FILE, TABLE)
    weights[-1] = value
    write_weights(data, TABLE, weights)
    return bytes(data)


def large(bound: StepBound, far: float, versions: int = 1) -> bool:
    try:
        bound.check(far, versions=versions, description="version 2")
    except RemoteProtocolError as error:
        return error.reason is RejectReason.LARGE_STEP
    return False


# --- What is measured -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("at_once", [3, 1 << 16])
def test_step_rms_is_the_root_mean_square_of_all_weight_changes(monkeypatch: pytest.MonkeyPatch, at_once: int) -> None:
    monkeypatch.setattr("fleetfed.shared.model.step._CHUNK_VALUES", at_once)
    data = bytearray(FILE)
    rng = np.random.default_rng(1)
    change = rng.normal(size=TABLE.parameters).astype(np.float32)
    write_weights(data, TABLE, read_weights(FILE, TABLE) + change)
    real = read_weights(data, TABLE).astype(np.float64) - read_weights(FILE, TABLE)
    assert step_rms(FILE, data, TABLE) == pytest.approx(float(np.sqrt(np.mean(real**2))), rel=1e-12)
    assert step_rms(FILE, FILE, TABLE) == 0.0


def test_step_rms_ignores_finite_changes_to_moving_statistics() -> None:
    last = (len(TABLE.tensors) - 1,)
    assert step_rms(FILE, with_value(1e6), TABLE, last) == 0
    assert step_rms(FILE, with_value(1e6), TABLE, (0,)) > 1
    assert math.isnan(step_rms(FILE, with_value(math.inf), TABLE, last))


@pytest.mark.parametrize(
    ("largest", "far", "versions"), [(0, 9, 1), (0.5, 0, 1), (0.5, 1, 2), (0.5, 1.1, 3), (0.5, 1e9, 256)]
)
def test_rollback_version_count_scales_with_the_step_distance(largest: float, far: float, versions: int) -> None:
    assert StepBound(largest).versions_for(far) == versions


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_weights_that_are_not_finite_are_never_within_a_bound(value: float) -> None:
    far = step_rms(FILE, with_value(value), TABLE)
    assert math.isnan(far)
    with np.errstate(all="raise"):
        assert math.isnan(step_rms(with_value(value), with_value(value), TABLE))
    assert large(StepBound(1e6), far)
    assert not large(StepBound(0.0), far)


def test_extreme_weight_change_does_not_overflow_to_a_small_step() -> None:
    top = float(np.finfo(np.float32).max)
    assert large(StepBound(1e6), step_rms(with_value(-top), with_value(top), TABLE))


def test_step_rms_rejects_changes_outside_the_weights() -> None:
    for at in (0, 9, len(FILE) - 1):
        data = bytearray(FILE)
        data[at] ^= 1
        with pytest.raises(RemoteProtocolError, match=r"large_step: .* changes are not limited to its weights"):
            step_rms(FILE, data, TABLE)
    with pytest.raises(RemoteProtocolError, match="changes are not limited to its weights"):
        step_rms(FILE, FILE + bytes(4), TABLE)
    with pytest.raises(RemoteProtocolError, match="malformed"):
        step_rms(FILE[:20], FILE[:20], TABLE)


# --- What is rejected -------------------------------------------------------------------------------------------------


def test_step_at_the_bound_is_accepted_and_larger_step_is_rejected() -> None:
    bound = StepBound(0.25)
    assert not large(bound, 0.25)
    assert not large(bound, 0.25 * (1 + 1e-9)), "the last digits are the machine's"
    assert large(bound, 0.25 * (1 + 1e-6))
    assert not large(bound, 0.75, versions=3)
    assert large(bound, 0.76, versions=3)


def test_step_allowance_is_capped_for_large_version_gaps() -> None:
    bound = StepBound(1.0)
    assert not large(bound, float(MAX_COUNTED_VERSION_STEPS), versions=2**60)
    assert large(bound, MAX_COUNTED_VERSION_STEPS + 1.0, versions=2**60)
    assert large(bound, 1.5, versions=-4), "nor does one that goes back"


@pytest.mark.long
@given(st.lists(st.floats(0.0, 1.0), min_size=1, max_size=12))
def test_steps_within_the_bound_satisfy_the_cumulative_bound(steps: list[float]) -> None:
    bound, file = StepBound(1.0 + 1e-6), FILE
    for each in steps:
        after = moved(each, file)
        assert not large(bound, step_rms(file, after, TABLE))
        file = after
    assert not large(bound, step_rms(FILE, file, TABLE), len(steps))


def test_step_bound_is_derived_from_the_policy() -> None:
    assert step_bound(replace(UNRESTRICTED_POLICY, largest_step=0.5, models=(OWNED,))) == StepBound(
        0.5, frozenset({OWNED})
    )
    assert step_bound(UNRESTRICTED_POLICY) == StepBound()


# --- The way ----------------------------------------------------------------------------------------------------------


def walk(start: bytes, *, held: int | None = 5, largest: float = 1.0) -> VersionPath:
    return VersionPath(
        StepBound(largest, frozenset({OWNED})), current_version=held, files=frozenset({ONE}), start=start
    )


def test_patches_from_current_model_are_bounded_without_full_comparison() -> None:
    way = walk(ONE)
    way.step(FILE, moved(0.9), TABLE, base=5, target=6, sha256=TWO)
    assert not way.needs_total_check(6, TWO)
    with pytest.raises(RemoteProtocolError, match="version 7"):
        way.step(FILE, moved(1.1), TABLE, base=6, target=7, sha256=THREE)


@pytest.mark.parametrize(
    ("held", "patches", "whole"),
    [(0, [(0, 1), (1, 2)], False), (5, [(3, 6)], True), (5, [(5, 6), (5, 6), (6, 7)], True)],
)
def test_patches_with_overlapping_versions_require_full_comparison(
    held: int, patches: list[tuple[int, int]], whole: bool
) -> None:
    way = walk(ONE, held=held)
    for base, target in patches:
        way.step(FILE, FILE, TABLE, base=base, target=target, sha256=TWO)
    assert way.needs_total_check(7, TWO) is whole


def test_patches_up_to_the_current_version_are_not_bounded() -> None:
    way = walk(TWO)
    way.step(FILE, moved(9.0), TABLE, base=3, target=4, sha256=THREE)
    with pytest.raises(RemoteProtocolError, match="version 6"):
        way.step(FILE, moved(9.0), TABLE, base=5, target=6, sha256=THREE)


def test_full_model_file_is_bounded_against_the_current_model() -> None:
    way = walk(TWO)
    assert way.needs_total_check(7, TWO)
    way.check_total(FILE, TABLE.layout_hash(), moved(1.9), TABLE, version=7)
    with pytest.raises(RemoteProtocolError, match=r"version 7: .* 2 times the per-version limit"):
        way.check_total(FILE, TABLE.layout_hash(), moved(2.1), TABLE, version=7)
    with pytest.raises(RemoteProtocolError, match="large_step: the model's tensors do not match"):
        way.check_total(FILE, bytes(32), moved(0.1), TABLE, version=7)


def test_owner_approved_model_is_exempt_and_becomes_the_new_baseline() -> None:
    assert not walk(TWO).needs_total_check(6, OWNED)
    way = walk(TWO)
    way.step(FILE, moved(50.0), TABLE, base=5, target=6, sha256=OWNED)
    assert not way.needs_total_check(7, THREE)
    with pytest.raises(RemoteProtocolError, match="version 7"):
        way.step(FILE, moved(1.1), TABLE, base=6, target=7, sha256=THREE)
    # From a whole file that they named, too.
    way = walk(OWNED)
    with pytest.raises(RemoteProtocolError, match="version 3"):
        way.step(FILE, moved(1.1), TABLE, base=2, target=3, sha256=THREE)


def test_previously_installed_model_needs_no_full_comparison() -> None:
    assert not walk(TWO).needs_total_check(9, ONE)


@pytest.mark.parametrize(("held", "largest"), [(None, 1.0), (5, 0.0)])
def test_step_check_is_skipped_for_first_version_or_without_a_bound(held: int | None, largest: float) -> None:
    way = walk(TWO, held=held, largest=largest)
    way.step(FILE, with_value(math.nan), TABLE, base=5, target=6, sha256=THREE)
    assert not way.needs_total_check(6, THREE)


def test_different_file_with_the_current_version_needs_full_comparison() -> None:
    assert walk(TWO).needs_total_check(5, THREE)


def test_version_path_does_not_bound_moving_statistics() -> None:
    every = range(len(TABLE.tensors))
    way = VersionPath(StepBound(1.0), current_version=5, files=frozenset(), start=TWO, statistics=every)
    way.step(FILE, moved(9.0), TABLE, base=5, target=6, sha256=THREE)
    way.check_total(FILE, TABLE.layout_hash(), moved(9.0), TABLE, version=6)
