"""The sizes of seal keys, and how many updates a commit may exclude."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.masking import HYBRID, KEY_SIZES, SEALED_BOX, check_key, may_leave_out, suite_of


@pytest.mark.parametrize(("proposed", "most"), [(3, 2), (59, 2), (60, 3), (1000, 50)])
def test_a_commit_may_exclude_two_or_one_in_twenty(proposed: int, most: int) -> None:
    assert may_leave_out(most, proposed)
    assert not may_leave_out(most + 1, proposed)


def test_the_length_of_a_key_identifies_its_suite() -> None:
    assert [suite_of(bytes(size)) for size in KEY_SIZES.values()] == list(KEY_SIZES)
    with pytest.raises(RemoteProtocolError, match="no cipher suite uses 33-byte keys"):
        suite_of(bytes(33))


@pytest.mark.parametrize(("suite", "reason"), [(HYBRID, RejectReason.BAD_BOX), (2, RejectReason.UNKNOWN_SUITE)])
def test_a_key_is_valid_for_its_own_suite_only(suite: int, reason: RejectReason) -> None:
    check_key(SEALED_BOX, bytes(32))
    with pytest.raises(RemoteProtocolError) as caught:
        check_key(suite, bytes(32))
    assert caught.value.reason is reason
