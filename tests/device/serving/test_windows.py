from __future__ import annotations

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fleetfed.device import Windows
from fleetfed.shared.errors import ConfigError


@pytest.mark.long
@given(size=st.integers(1, 9), step=st.integers(1, 12), cuts=st.lists(st.integers(0, 40)))
@example(size=1, step=1, cuts=[0])
@example(size=5, step=2, cuts=[8, 8, 21])
@example(size=2, step=7, cuts=[3, 4, 30])
def test_windows_are_independent_of_input_chunk_boundaries(size: int, step: int, cuts: list[int]) -> None:
    samples, windows, found = np.arange(80, dtype=np.int16).reshape(40, 2), Windows(size, step), []
    for chunk in np.split(samples.copy(), sorted(cuts)):
        found.append(windows.push(chunk))
        chunk[:] = -1
    expected = np.stack([samples[start : start + size] for start in range(0, 41 - size, step)])
    np.testing.assert_array_equal(np.concatenate(found), expected, strict=True)


def test_no_window_spans_a_reset() -> None:
    windows = Windows(2)
    assert windows.push([1, 2, 3]).tolist() == [[1, 2]]
    windows.reset()
    assert windows.push([]).shape == (0, 2)
    assert windows.push([4, 5, 6, 7]).tolist() == [[4, 5], [6, 7]]


def test_samples_of_another_shape_are_rejected() -> None:
    windows = Windows(2)
    windows.push([[1, 2, 3]])
    with pytest.raises(ConfigError, match=r"shape \(k, 3\), got \(3,\)"):
        windows.push([4, 5, 6])
    assert windows.push([[4, 5, 6]]).tolist() == [[[1, 2, 3], [4, 5, 6]]]
    with pytest.raises(ConfigError, match="at least 1"):
        Windows(2, 0)


def test_an_empty_list_fits_samples_of_any_shape() -> None:
    windows = Windows(2)
    for chunk in ([], [[1, 2]], []):
        assert not len(windows.push(chunk))
    assert windows.push([[3, 4]]).tolist() == [[[1, 2], [3, 4]]]


def test_a_bare_number_is_rejected_with_a_remedy() -> None:
    with pytest.raises(ConfigError, match=r"shape \(k,\), got \(\). Pass one as"):
        Windows(2).push(1.0)
