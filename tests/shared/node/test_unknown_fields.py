"""How long an unknown field blocks a member."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.node.unknown_fields import UnknownFields
from fleetfed.shared.trust.verifier import Trust, Verifier
from fleetfed.shared.trust.waiting import PendingBroadcasts
from fleetfed.shared.wire.topics import Broadcast


@pytest.mark.parametrize(("source", "reported"), [(Broadcast.REVOKED, ""), (Broadcast.PLAN, "limit")])
def test_field_blocks_until_its_message_is_replaced(source: Broadcast, reported: str) -> None:
    unknown = UnknownFields(Verifier("fleet", bytes(32)))
    with pytest.raises(TooOldError), unknown.reading(source):
        raise TooOldError("limit")
    assert unknown.blocking == "limit"
    with pytest.raises(TooOldError):
        unknown.require(source)
    with unknown.reading(source):
        pass
    assert (unknown.blocking, unknown.reported) == ("", reported)


def test_withdrawn_policy_setting_unblocks_and_its_rejected_message_is_read_again() -> None:
    verifier, waiting = Verifier("fleet", bytes(32)), PendingBroadcasts()
    unknown = UnknownFields(verifier)
    verifier.install(Trust(too_old="policy.limit"))
    with pytest.raises(TooOldError), waiting.defer_if_premature("plan", b"1"), unknown.reading(Broadcast.PLAN):
        raise TooOldError("policy.limit")
    assert (unknown.blocking, waiting.take_missing()) == ("policy.limit", [])
    verifier.install(Trust())
    waiting.prerequisite_arrived()
    assert (unknown.reported, waiting.ready()) == ("", [("plan", b"1")])


def test_forged_message_does_not_lift_the_block_of_an_unknown_field() -> None:
    unknown = UnknownFields(Verifier("fleet", bytes(32)))
    unknown.record(Broadcast.REVOKED, "limit")
    with pytest.raises(RemoteProtocolError), unknown.reading(Broadcast.REVOKED):
        raise RemoteProtocolError(RejectReason.BAD_SIGNATURE)
    assert unknown.blocking == "limit"
