"""The sizes of seal keys, and how many updates a commit may exclude."""

from __future__ import annotations

import pytest

from fleetfed.shared.wire.masking import may_leave_out


@pytest.mark.parametrize(("proposed", "most"), [(3, 2), (59, 2), (60, 3), (1000, 50)])
def test_commit_may_exclude_at_most_two_updates_or_five_percent(proposed: int, most: int) -> None:
    assert may_leave_out(most, proposed)
    assert not may_leave_out(most + 1, proposed)
