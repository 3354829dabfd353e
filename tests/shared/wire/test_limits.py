"""The size limits fit each other."""

from __future__ import annotations

from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.envelope import MAX_HEADER_BYTES
from fleetfed.shared.wire.messages import Proposal


def test_transfer_time_allowance_applies_only_to_long_messages() -> None:
    assert limits.transfer_seconds(limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES) == 0
    assert limits.transfer_seconds(100 * limits.SLOWEST_LINK_BYTES_PER_SECOND) == 100


def test_a_proposal_of_the_largest_headers_fits_its_limit() -> None:
    assert MAX_HEADER_BYTES <= limits.MAX_PROPOSED_HEADER_BYTES
    proposal = Proposal(plan=bytes(32), headers=(bytes(limits.MAX_PROPOSED_HEADER_BYTES),) * 100)
    assert limits.max_proposal(50) < len(codec.encode(proposal)) <= limits.max_proposal(100)
