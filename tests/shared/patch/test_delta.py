from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.aggregate.sketch import CountSketch
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.card import TensorKind
from fleetfed.shared.model.table import TensorSlot, WeightTable, read_weights, write_weights
from fleetfed.shared.patch.delta import PatchResult, apply_patch, make_patch
from fleetfed.shared.wire.compression import compress


def table_of(*places: tuple[int, int]) -> WeightTable:
    """A table of (offset, size)."""
    return WeightTable(
        tensors=tuple(
            TensorSlot(name=f"t{i}", shape=(size,), dtype="float32", offset=offset)
            for i, (offset, size) in enumerate(places)
        )
    )


#: Out of order in the file, with bytes between and around them that are not weights.
PLACES = ((4016, 500), (16, 1000), (6024, 3))
TABLE = table_of(*PLACES)
SIZE = 6100
DIMENSION = 1503


def file_of(seed: int = 0) -> bytes:
    rng = np.random.default_rng(seed)
    file = bytearray(rng.integers(0, 256, SIZE, dtype=np.uint8).tobytes())
    write_weights(file, TABLE, rng.standard_normal(DIMENSION).astype(np.float32))
    return bytes(file)


def step_of(seed: int, scale: float = 0.01) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(DIMENSION) * scale


def patched(**settings: object) -> tuple[bytes, PatchResult]:
    base = file_of()
    return base, make_patch(base, step_of(1), TABLE, **settings)  # type: ignore[arg-type]


@pytest.mark.parametrize("bits", [0, 2, 3, 4, 5, 8, 16])
def test_applied_patch_reproduces_the_target_file_exactly(bits: int) -> None:
    base, made = patched(bits=bits)
    new = apply_patch(memoryview(base), TABLE, made.patch)
    assert bytes(new) == made.file
    assert hashlib.sha256(new).digest() == made.target_sha256
    assert base == file_of()


def test_patch_changes_only_weight_bytes() -> None:
    base, made = patched()
    weights = np.zeros(SIZE, dtype=bool)
    for slot in TABLE.tensors:
        weights[slot.offset : slot.offset + 4 * slot.size] = True
    before, after = np.frombuffer(base, dtype=np.uint8), np.frombuffer(made.file, dtype=np.uint8)
    assert np.array_equal(before[~weights], after[~weights])
    assert not np.array_equal(before, after)


@pytest.mark.parametrize("bits", [4, 8])
def test_patch_error_is_within_half_a_level_and_kept_in_the_residual(bits: int) -> None:
    base, made = patched(bits=bits)
    step, old, new = step_of(1), read_weights(base, TABLE), read_weights(made.file, TABLE)
    moved = new.astype(np.float64) - old
    rounding = np.abs(old).max() * 2.0**-23
    assert np.abs(moved + made.residual - step).max() < 1e-8
    at = 0
    for slot in TABLE.tensors:
        part = slice(at, at + slot.size)
        level = 14.0 * np.sqrt(np.mean(step[part] ** 2)) / (2 ** (bits - 1) - 1)  # nothing lies beyond 14 rms here
        assert np.abs(made.residual[part]).max() <= level / 2 * (1 + 1e-6) + rounding
        at += slot.size


@pytest.mark.long_cases
@pytest.mark.parametrize(("bits", "bound"), [(0, 0.015), (2, 0.09), (3, 0.03), (4, 0.015), (8, 0.001)])
def test_patch_residual_bounds_the_error_over_many_patches(bits: int, bound: float) -> None:
    """The error after thirty patches is about one level, not the sum of thirty, also where a level exceeds the step."""
    file, residual, wanted = file_of(), None, read_weights(file_of(), TABLE).astype(np.float64)
    for i in range(30):
        step = step_of(i)
        made = make_patch(file, step, TABLE, residual=residual, bits=bits)
        assert bytes(apply_patch(file, TABLE, made.patch)) == made.file
        file, residual, wanted = made.file, made.residual, wanted + step
    got = read_weights(file, TABLE)
    assert residual is not None
    assert np.abs(got + residual.astype(np.float64) - wanted).max() < 1e-6
    assert np.abs(got - wanted).max() < bound


@pytest.mark.parametrize("bits", [0, 16])
def test_step_in_a_single_weight_arrives_whole(bits: int) -> None:
    step = np.zeros(DIMENSION)
    step[600] = 1.0
    moved = read_weights(make_patch(file_of(), step, TABLE, bits=bits).file, TABLE) - read_weights(file_of(), TABLE)
    np.testing.assert_allclose(moved, step, atol=0.01)


def test_tensor_with_zero_step_stays_bit_identical() -> None:
    step = step_of(3)
    step[:500] = 0
    step[1500:] = 1e-44  # below the smallest normal float32: kept for later
    base = file_of()
    made = make_patch(base, step, TABLE)
    before, after = read_weights(base, TABLE), read_weights(made.file, TABLE)
    assert before[:500].tobytes() == after[:500].tobytes()
    assert before[1500:].tobytes() == after[1500:].tobytes()
    assert not np.array_equal(before[500:1500], after[500:1500])


def test_zero_step_produces_a_minimal_patch() -> None:
    base = file_of()
    made = make_patch(base, np.zeros(DIMENSION), TABLE)
    assert made.file == base
    assert len(made.patch) < 130
    assert bytes(apply_patch(base, TABLE, made.patch)) == base


@pytest.mark.long
@given(st.integers(0, 2**32), st.sampled_from([0, 2, 4, 8, 16]), st.floats(1e-6, 1e3))
def test_patch_reproduces_the_target_for_any_step_and_bits(seed: int, bits: int, scale: float) -> None:
    base = file_of()
    made = make_patch(base, step_of(seed, scale), TABLE, bits=bits)
    assert bytes(apply_patch(base, TABLE, made.patch)) == made.file


def test_patch_arithmetic_does_not_use_fused_multiply_add() -> None:
    """Values where a fused multiply-add gives another float32, so that the definition cannot drift."""
    rng = np.random.default_rng(5)
    weights = rng.standard_normal(20_000).astype(np.float32)
    table = table_of((0, 20_000))
    base = weights.tobytes()
    made = make_patch(base, rng.standard_normal(20_000) * 0.3, table, bits=8)
    got = read_weights(made.file, table)
    q = np.rint((got.astype(np.float64) - weights) / (s := scale_of(made.patch))).astype(np.int64)
    product = (q.astype(np.float32) * s).astype(np.float32)
    two = weights + product
    fused = (weights.astype(np.float64) + q * np.float64(s)).astype(np.float32)
    assert got.tobytes() == two.tobytes()
    assert not np.array_equal(two, fused)


def scale_of(patch: bytes) -> np.float32:
    return np.frombuffer(patch, dtype="<f4", count=1, offset=42)[0]


def rejected(call: Callable[[], object]) -> RejectReason:
    with pytest.raises(RemoteProtocolError) as error:
        call()
    return error.value.reason


def changed(patch: bytes, at: int, value: bytes) -> bytes:
    return patch[:at] + value + patch[at + len(value) :]


def test_invalid_patch_is_rejected_with_the_matching_reason() -> None:
    base, made = patched()
    patch = made.patch

    def apply(data: bytes, table: WeightTable = TABLE, start: bytes = base) -> RejectReason:
        return rejected(lambda: apply_patch(start, table, data))

    assert apply(patch[:30]) is RejectReason.TRUNCATED
    assert apply(patch[:-1]) is RejectReason.TRUNCATED
    assert apply(patch + b"\0") is RejectReason.MALFORMED
    assert apply(patch, start=file_of(9)) is RejectReason.WRONG_MODEL
    assert apply(patch, start=base[:-1]) is RejectReason.WRONG_MODEL
    assert apply(patch, start=made.file) is RejectReason.WRONG_MODEL
    assert apply(changed(patch, 0, b"FFP9")) is RejectReason.UNKNOWN_VERSION
    assert apply(patch[:50]) is RejectReason.TRUNCATED
    assert apply(changed(patch, 4, b"\x04\0")) is RejectReason.WRONG_SHAPE
    assert apply(changed(patch, 10, bytes(32))) is RejectReason.BODY_MISMATCH
    assert apply(changed(patch, 46, bytes(4))) is RejectReason.WRONG_SHAPE
    assert apply(changed(patch, 46, (501).to_bytes(4, "little"))) is RejectReason.WRONG_SHAPE
    assert apply(changed(patch, 58, bytes(4))) is RejectReason.MALFORMED
    assert apply(patch[:66] + compress(bytes(1 << 20))) is RejectReason.TOO_LARGE
    assert apply(changed(patch, 66, b"\xff")) is RejectReason.DECOMPRESSION
    assert apply(patch, table=table_of(*PLACES[:2], (6024, 2))) is RejectReason.WRONG_SHAPE
    assert apply(patch, table=table_of(*PLACES[:2], (6092, 3))) is RejectReason.MALFORMED
    assert apply(patch, table=table_of(*PLACES[:2], (4000, 3))) is RejectReason.MALFORMED
    assert apply(patch, table=table_of(*PLACES[:2], (4016, 3))) is RejectReason.MALFORMED
    assert base == file_of()


@pytest.mark.parametrize("scale", [float("nan"), float("inf"), -1.0])
def test_patch_with_invalid_scale_is_rejected_as_out_of_range(scale: float) -> None:
    base, made = patched()
    bad = changed(made.patch, 42, np.array([scale], dtype="<f4").tobytes())
    assert rejected(lambda: apply_patch(base, TABLE, bad)) is RejectReason.OUT_OF_RANGE


@pytest.mark.long
@given(st.integers(0, 3000), st.integers(1, 255))
def test_patch_with_flipped_byte_never_produces_a_wrong_file(at: int, flip: int) -> None:
    base, made = patched()
    bad = bytearray(made.patch)
    bad[at % len(bad)] ^= flip
    with contextlib.suppress(RemoteProtocolError):
        assert bytes(apply_patch(base, TABLE, bytes(bad))) == made.file


def test_make_patch_rejects_invalid_step_or_bits() -> None:
    base = file_of()
    with pytest.raises(ValueError, match="step"):
        make_patch(base, np.zeros(3), TABLE)
    with pytest.raises(ValueError, match="NaN"):
        make_patch(base, np.full(DIMENSION, np.nan), TABLE)
    with pytest.raises(ValueError, match="bits"):
        make_patch(base, np.zeros(DIMENSION), TABLE, bits=12)


LARGE = table_of((0, 60_000), (240_000, 500))
ZEROS = bytes(4 * LARGE.parameters)


def test_patch_preserves_the_sum_of_many_small_steps() -> None:
    """Rounding to the nearest level loses all of them, which shifts a layer's output."""
    step = np.full(LARGE.parameters, 0.01)
    step[:1000] = 1.0
    moved = read_weights(make_patch(ZEROS, step, LARGE).file, LARGE)
    assert moved[:60_000].sum() == pytest.approx(step[:60_000].sum(), rel=0.001)


@pytest.mark.parametrize("budget", [3_000, 5_000, 9_000])
@pytest.mark.long
def test_budgeted_patches_fill_the_budget_without_accumulating_drift(budget: int) -> None:
    file, residual, wanted, rng = ZEROS, None, np.zeros(LARGE.parameters), np.random.default_rng(1)
    for _ in range(8):
        step = rng.standard_normal(LARGE.parameters)
        made = make_patch(file, step, LARGE, residual=residual, budget=budget)
        assert 0.7 * budget < len(made.patch) <= budget
        assert bytes(apply_patch(file, LARGE, made.patch)) == made.file
        file, residual, wanted = made.file, made.residual, wanted + step
    assert residual is not None
    assert read_weights(file, LARGE) + residual == pytest.approx(wanted, abs=1e-4)
    assert np.std(residual[60_000:]) < np.std(residual[:60_000]) / 10


@pytest.mark.long
def test_a_lifted_sketch_is_sent_as_the_sketch_and_loses_almost_nothing() -> None:
    seed, rng = hashlib.sha256(ZEROS).digest(), np.random.default_rng(1)
    sketches = [
        CountSketch(seed=seed, tensor=0, size=60_000, slots=4000),
        CountSketch(seed=seed, tensor=1, size=500, slots=500),
    ]
    step = np.concatenate([each.lift(rng.standard_normal(each.slots)) for each in sketches])
    made = make_patch(ZEROS, step, LARGE, sketches=sketches, budget=4500)
    assert bytes(apply_patch(ZEROS, LARGE, made.patch)) == made.file
    assert len(made.patch) < 2500
    assert np.mean((read_weights(made.file, LARGE) - step) ** 2) < 0.05
    assert read_weights(made.file, LARGE) + made.residual == pytest.approx(step, abs=1e-4)
    # After momentum, for example, the step is not a lift.
    step[0] += 1
    other = make_patch(ZEROS, step, LARGE, sketches=sketches, budget=4500)
    assert read_weights(other.file, LARGE) + other.residual == pytest.approx(step, abs=1e-4)


KINDS = (TensorKind.TRAINED, TensorKind.MEAN, TensorKind.VARIANCE)


def statistics(seed: int = 0) -> bytes:
    """A file whose last tensor holds variances: a large, a small and a dead one."""
    file = bytearray(file_of(seed))
    weights = read_weights(file, TABLE)
    weights[-3:] = 10.0, 0.01, 0.0
    write_weights(file, TABLE, weights)
    return bytes(file)


@pytest.mark.parametrize("bits", [2, 4, 8, 16])
def test_patched_moving_variance_never_becomes_negative(bits: int) -> None:
    base, step = statistics(), step_of(1)
    step[-3:] = 2.0, -2.0, -2.0
    state = None
    for _ in range(4):
        made = make_patch(base, step, TABLE, residual=state, bits=bits, kinds=KINDS)
        new = bytes(apply_patch(base, TABLE, made.patch))
        assert new == made.file
        before, after = read_weights(base, TABLE)[-3:], read_weights(new, TABLE)[-3:]
        assert after[1] >= 0.00099 * before[1] > 0
        assert after[2] == 0
        base, state = new, made.residual


def test_moving_statistics_keep_high_precision_in_a_four_bit_patch() -> None:
    base, step = statistics(), step_of(1)
    step[-3:] = 2.0, 0.5, 0.1
    new = make_patch(base, step, TABLE, bits=4, kinds=KINDS).file
    moved = read_weights(new, TABLE) - read_weights(base, TABLE)
    assert np.abs(moved[500:] - step[500:]).max() < 2.0 / 127
    assert np.abs(moved[500:1500] - step[500:1500]).max() < np.abs(step[500:1500]).max() / 200


def test_frozen_statistics_are_unchanged_and_have_zero_residual() -> None:
    base = statistics()
    carried = np.ones(DIMENSION, dtype=np.float32)
    made = make_patch(base, step_of(1), TABLE, residual=carried, kinds=KINDS, frozen=True)
    before, after = read_weights(base, TABLE), read_weights(made.file, TABLE)
    assert after[500:].tobytes() == before[500:].tobytes()
    assert after[:500].tobytes() != before[:500].tobytes()
    assert not made.residual[500:].any()
