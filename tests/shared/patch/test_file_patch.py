from __future__ import annotations

import hashlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.table import TensorSlot, WeightTable
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.patch.file_patch import apply_file_patch, make_file_patch

BEFORE = np.random.default_rng(1).normal(size=10_001).astype("<f4")
BASE = b"head" + BEFORE.tobytes() + b"end"


def moved(by: float) -> bytes:
    """The base after a training step of relative size ``by``."""
    step = np.random.default_rng(2).normal(size=BEFORE.size, scale=by).astype("<f4")
    return b"head" + (BEFORE + step).astype("<f4").tobytes() + b"END"


@pytest.mark.long
@given(st.integers(0, 50).flatmap(lambda size: st.tuples(*2 * [st.binary(min_size=size, max_size=size)])))
def test_file_patch_reconstructs_any_target_of_equal_length(files: tuple[bytes, bytes]) -> None:
    base, target = files
    assert apply_file_patch(base, make_file_patch(base, target)) == target


def test_file_patch_is_bit_exact_for_special_float_values() -> None:
    odd = np.array([0.0, -0.0, np.inf, np.nan, 1e-45, -1.0, 1.0, 3e38], "<f4")
    base, target = odd.tobytes(), np.roll(-odd, 1).tobytes()
    assert apply_file_patch(base, make_file_patch(base, target)) == target


def test_file_patch_size_grows_with_the_weight_change() -> None:
    sizes = [len(make_file_patch(BASE, moved(by))) / len(BASE) for by in (0.0, 1e-5, 1e-3, 1e-1)]
    assert sizes == sorted(sizes)
    assert sizes[0] < 0.01
    assert sizes[2] < 0.6


def test_apply_patch_accepts_a_file_patch() -> None:
    table = WeightTable(tensors=(TensorSlot(name="w", shape=(BEFORE.size,), dtype="float32", offset=4),))
    target = moved(0.01)
    assert apply_patch(memoryview(BASE), table, make_file_patch(BASE, target)) == target


def test_file_patch_rejects_files_of_different_lengths() -> None:
    with pytest.raises(ValueError, match="the base is 8 bytes and the target is 9 bytes"):
        make_file_patch(bytes(8), bytes(9))


def test_invalid_file_patch_is_rejected_with_the_matching_reason() -> None:
    good = make_file_patch(BASE, moved(0.01))
    longer = b"FFP2" + hashlib.sha256(BASE).digest() + make_file_patch(BASE + b"x", BASE + b"y")[36:]
    false = good[:36] + bytes(32) + good[68:]
    for base, patch, reason in (
        (BASE, good[:60], RejectReason.TRUNCATED),
        (BASE, good[:-1], RejectReason.TRUNCATED),
        (BASE, b"FFP9" + good[4:], RejectReason.UNKNOWN_VERSION),
        (BASE[:-1] + b"?", good, RejectReason.WRONG_MODEL),
        (BASE, longer, RejectReason.DECOMPRESSION),
        (BASE, good + b"x", RejectReason.MALFORMED),
        (BASE, false, RejectReason.BODY_MISMATCH),
    ):
        with pytest.raises(RemoteProtocolError) as rejected:
            apply_file_patch(base, patch)
        assert rejected.value.reason is reason
