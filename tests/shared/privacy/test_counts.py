"""Counts and delta together stay within the clipping norm that the accounting assumes."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.shared.privacy.counts import append_counts
from fleetfed.shared.wire.analytics import CountQuery

QUERY = CountQuery(classes=2)


@pytest.mark.parametrize("examples", [1, 1e12])
@pytest.mark.parametrize(("step", "clipped"), [(0.1, False), (0.97, True), (1e30, True)])
def test_appended_counts_have_fixed_norm_and_delta_uses_the_remaining_clip(
    examples: float, step: float, clipped: bool
) -> None:
    counts = (7 * examples, 0, 3 * examples, 0, 0, 4 * examples)
    vector, beyond = append_counts(np.full(4, step, np.float32), QUERY, counts, norm=2.0)
    assert beyond == clipped
    assert np.linalg.norm(vector) == pytest.approx(2.0 if clipped else np.hypot(0.2, 0.6))
    assert vector[4:] == pytest.approx([0, 0, 0.36, 0, 0, 0.48])


def test_missing_counts_are_appended_as_zeros() -> None:
    assert append_counts(np.ones(1), QUERY, (), norm=2.0)[0].tolist() == [1, 0, 0, 0, 0, 0, 0]
