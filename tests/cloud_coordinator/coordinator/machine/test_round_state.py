"""Which proposals and reveals an open round accepts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import (
    ProposalVerified,
    UpdateHeader,
)
from fleetfed.cloud_coordinator.coordinator.machine.round_state import Round, SiteRules
from fleetfed.shared.errors import (
    RejectReason,
)
from fleetfed.shared.wire.envelope import Digest, MessageId
from tests.cloud_coordinator.coordinator.verified import PLAN, commit_hash, named, proposal, reveal

members = st.lists(
    st.tuples(st.integers(0, 30), st.sampled_from(["n", "s"]), st.sampled_from(["", "x", "y"]), st.integers(0, 25)),
    max_size=30,
)


@pytest.mark.long
@given(st.lists(members, max_size=3), st.integers(2, 6), st.integers(1, 3))
def test_every_commit_satisfies_the_secure_aggregation_rules(
    proposals: list[list[tuple[int, str, str, int]]], minimum: int, owners: int
) -> None:
    rules = SiteRules(minimum_cohort=minimum, minimum_owners=owners)
    round_ = Round(number=1, plan=PLAN, opened=0, expires=1, minimum=1, cohort_cap=40, awaited=(), rules=rules)
    seeds: list[bytes] = []
    devices: list[str] = []
    for number, drawn in enumerate(proposals):
        proposed = tuple(
            UpdateHeader(
                device=f"d{device}",
                site=site,
                owner=owner,
                message_id=MessageId(bytes([number, place]) * 8),
                header=Digest(bytes([number, place]) * 16),
                size=1,
                seed=bytes([seed]),
            )
            for place, (device, site, owner, seed) in enumerate(drawn)
        )
        event = ProposalVerified(message=named(f"g{number}"), plan=PLAN, members=proposed)
        committed, excluded = round_.admit(event)
        assert {member.header.hex() for member in committed}.isdisjoint(excluded)
        assert len(committed) + len(excluded) == len(proposed)
        for site in {member.site for member in committed}:
            own = [member for member in committed if member.site == site]
            left_out = sum(member.site == site for member in proposed) - len(own)
            assert len(own) >= minimum
            assert len({member.owner for member in own}) >= owners
            assert left_out <= max(2, 0.05 * (len(own) + left_out))
        seeds += [member.seed for member in committed]
        devices += [member.device for member in committed]
        round_.validate()
    assert len(set(seeds)) == len(seeds)
    assert len(set(devices)) == len(devices)


def committed_round() -> Round:
    """Return a round that awaits the gateways a and b, and has committed two devices of a."""
    round_ = Round(number=1, plan=PLAN, opened=0, expires=1, minimum=2, cohort_cap=10, awaited="ab")
    round_.admit(proposal("a", "d1", "d2"))
    round_.exchanges["a"].commit = commit_hash("a")
    return round_


def test_a_gateway_may_repeat_its_proposal_but_not_change_it() -> None:
    round_ = committed_round()
    assert round_.judge_proposal(proposal("a", "d1", "d2")) is None
    assert round_.judge_proposal(proposal("a", "d1", number=1)) is RejectReason.CONFLICT
    assert round_.judge_proposal(proposal("b", "d3", plan=Digest(bytes(32)))) is RejectReason.WRONG_PLAN


def test_a_reveal_must_match_its_commit() -> None:
    round_ = committed_round()
    assert round_.judge_reveal(reveal("a", 2)) is None
    assert round_.judge_reveal(reveal("a", 1)) is RejectReason.OUT_OF_RANGE
    assert round_.judge_reveal(reveal("a", 2, commit=commit_hash("b"))) is RejectReason.NOT_PROPOSED
    assert round_.judge_reveal(reveal("b", 2)) is RejectReason.NOT_PROPOSED
