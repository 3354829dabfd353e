"""The record of a round in the journal."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from fleetfed_testing.round_events import (
    FLEET,
    HASH,
    PLAN,
    commit,
    name_of,
)

from fleetfed.gateway.round.saved_round import (
    AcceptedUpdate,
    ChildContribution,
    RoundState,
    SavedRound,
    SentMessage,
    proposed_members,
)
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.limits import MAX_REPORTED_COUNT
from fleetfed.shared.wire.messages import Proposal
from fleetfed.shared.wire.topics import CLOUD_SITE

FINAL = commit("d0", "d1", "d3", "x", "y")


def test_round_state_is_derived_from_the_saved_fields() -> None:
    record = SavedRound(plan=PLAN, hash=HASH)
    assert record.state() is RoundState.OPEN
    record.proposal = SentMessage(name_of("proposal"), Digest(b""))
    assert record.state() is RoundState.PROPOSED
    record.commit = FINAL
    assert record.state() is RoundState.COMMITTED
    record.reveal = name_of("reveal")
    assert record.state() is RoundState.REVEALED
    record.done = True
    assert record.state() is RoundState.CLOSED


def accepted(*devices: str) -> dict[str, AcceptedUpdate]:
    return {each: AcceptedUpdate(name_of(f"{each}/0"), Digest(b""), serial=1, size=1, owner=each) for each in devices}


def test_commit_restricts_local_and_child_members_to_those_it_lists() -> None:
    below = ChildContribution(name_of("proposal"), {name_of("x/0"): "low", name_of("z/0"): "low"})
    record = SavedRound(plan=PLAN, hash=HASH, accepted=accepted("d0", "d2"), children={"g-1": below})
    assert (set(record.own_part()), record.child_part("g-1")) == ({name_of("d0/0"), name_of("d2/0")}, {})
    record.commit = FINAL
    assert (record.own_part(), record.child_part("g-1")) == ((name_of("d0/0"),), {"low": 1})


def test_tallies_add_up_the_subtree_without_declines_that_an_update_replaced() -> None:
    below = ChildContribution(name_of("proposal"), {}, declined={"busy": 2}, rejected={"late": 3})
    record = SavedRound(
        plan=PLAN, hash=HASH, accepted=accepted("a"), declined={"a": "busy", "b": "busy"}, children={"g-1": below}
    )
    assert record.tallies(Counter(late=1)) == ({"busy": 3}, {"late": 4})


def test_tallies_stay_within_proposal_limits_for_any_child_report() -> None:
    below = ChildContribution(name_of("proposal"), {}, rejected={str(n): MAX_REPORTED_COUNT for n in range(64)})
    _, rejected = SavedRound(plan=PLAN, hash=HASH, children={"g-1": below}).tallies(Counter({"0": 1, "late": 1}))
    assert rejected == below.rejected


def test_proposed_members_have_the_site_of_their_certificate_or_else_the_cloud() -> None:
    south = FLEET.update("d-south", PLAN, HASH, site="south").header
    unreadable = FLEET.update("d-north", PLAN, HASH).header
    unreadable = replace(unreadable, certificate=b"\xff" * len(unreadable.certificate))
    members = proposed_members(Proposal(plan=HASH, headers=(south.encode(), unreadable.encode())))
    assert members == {south.fields.message_id: "south", unreadable.fields.message_id: CLOUD_SITE}


def test_proposal_with_a_repeated_message_id_is_rejected() -> None:
    header = FLEET.update("d-north", PLAN, HASH).header.encode()
    with pytest.raises(RemoteProtocolError) as raised:
        proposed_members(Proposal(plan=HASH, headers=(header, header)))
    assert raised.value.reason is RejectReason.CONFLICT
