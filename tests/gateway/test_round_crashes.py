"""Covers `gateway/machine/round_state.py`. No order, repetition or crash changes a round's contributors or its sum."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from fleetfed_testing.round_events import (
    FLEET,
    HASH,
    MADE,
    MASKED,
    PLAN,
    child,
    child_reveal,
    commit,
    name_of,
    update,
)
from fleetfed_testing.signed_fleet import T0
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.gateway import events as ev
from fleetfed.gateway.machine.round_state import (
    GatewayContext,
    RoundMachine,
)
from fleetfed.gateway.round.saved_round import AcceptedUpdate, ChildContribution, RoundState, SavedRound, SentMessage
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.wire.envelope import MessageId
from fleetfed.shared.wire.messages import (
    Plan,
)


def receipt(of: str, reason: RejectReason | None = None) -> ev.UpstreamReceiptArrived:
    return ev.UpstreamReceiptArrived(message_id=name_of(of), reason=reason)


@dataclass
class Disk:
    """An ideal journal, and the sum, which is built again after a crash."""

    record: SavedRound = field(default_factory=lambda: SavedRound(plan=PLAN, hash=HASH))
    total: list[str] = field(default_factory=list)
    proposals: list[frozenset[MessageId]] = field(default_factory=list)
    reveals: list[tuple[str, ...]] = field(default_factory=list)

    def perform(self, machine: RoundMachine, instructions: list[Any]) -> None:
        stored = self.record
        for step in instructions:
            match step:
                case ev.StoreUpdate(update=taken):
                    accepted = AcceptedUpdate(taken.message_id, taken.header, taken.serial, taken.size)
                    assert taken.member not in stored.accepted
                    stored.accepted[taken.member] = accepted
                    self.total.append(taken.message_id.hex())
                case ev.StoreChildProposal(proposal=said):
                    stored.children[said.member] = ChildContribution(said.message_id, said.members)
                case ev.MakeProposal():
                    ids = {each.message_id for each in stored.accepted.values()}
                    self.proposals.append(frozenset(ids.union(*(c.members for c in stored.children.values()))))
                    self.perform(machine, machine.handle(MADE, T0))
                case ev.StoreProposal():
                    stored.proposal = SentMessage(MADE.message_id, MADE.header)
                case ev.StoreCommit():
                    stored.commit = machine.record.commit
                case ev.DropUpdates(message_ids=ids):
                    for message_id in ids:
                        self.total.remove(message_id.hex())
                case ev.StoreChildReveal(reveal=said):
                    old = stored.children[said.member]
                    stored.children[said.member] = ChildContribution(old.proposal, old.members, {}, {}, said.message_id)
                    self.total.append(said.member)
                case ev.MakeReveal(commit=final):
                    self.reveals.append(tuple(sorted(self.total)))
                    made = ev.RevealMade(plan=HASH, commit=final.header, message_id=name_of("reveal"), raw=b"")
                    self.perform(machine, machine.handle(made, T0))
                case ev.StoreReveal():
                    assert stored.commit is not None
                    stored.reveal = name_of("reveal")
                case ev.StoreDone():
                    stored.done = True
                case ev.MakeRejection(commit=rejected):
                    made = ev.RevealMade(plan=HASH, commit=rejected.header, message_id=name_of("rejection"), raw=b"")
                    self.perform(machine, machine.handle(made, T0))
                case ev.StoreRejection(reason=reason):
                    stored.commit, stored.aborted, stored.reveal = machine.record.commit, reason, machine.record.reveal
                case ev.Confirm(ev.UpdateArrived(member=device, message_id=message_id)):
                    assert stored.accepted[device].message_id == message_id

    def restart(self) -> RoundMachine:
        """Restart the machine from its durable state, and build its sum again."""
        record = SavedRound(
            plan=self.record.plan,
            hash=HASH,
            accepted=dict(self.record.accepted),
            children=dict(self.record.children),
            proposal=self.record.proposal,
            commit=self.record.commit,
            reveal=self.record.reveal,
            aborted=self.record.aborted,
            done=self.record.done,
        )
        context = GatewayContext(gateway="g", direct=True, settled=0)
        machine = RoundMachine(record, FLEET.ring, context, devices=DEVICES, gateways=("g-1",), now=T0)
        self.total = [message_id.hex() for message_id in machine.record.own_part()]
        self.total += [name for name, said in record.children.items() if said.reveal is not None]
        self.perform(machine, machine.resume(T0))
        self.perform(machine, machine.handle(ev.UpstreamConnected(), T0))
        return machine


DEVICES = tuple(f"d{number}" for number in range(4))
FINAL = commit("d0", "d1", "d3", "x", "y")
CRASH = "crash"


EVENTS: list[Any] = [
    *(update(device) for device in DEVICES),
    *(update(device, version=1) for device in DEVICES[:2]),
    child("g-1", "x", "y", "z"),
    child("g-1", "x", version=1),
    FINAL,
    commit("d0", version=1),
    child_reveal("g-1", 2, commit=FINAL.header),
    child_reveal("g-1", 3, commit=FINAL.header, version=1),
    receipt("proposal"),
    ev.UpstreamConnected(),
    ev.UpstreamLost(),
    TimerFired(),
    CRASH,
]
STRAIGHT: list[Any] = [
    *(update(device) for device in DEVICES),
    child("g-1", "x", "y", "z"),
    FINAL,
    child_reveal("g-1", 2, commit=FINAL.header),
]


def sensible(events: list[Any]) -> list[Any]:
    """Drop second, different messages that precede the first of their device, since those would rightly count."""
    seen: set[MessageId] = set()
    kept = []
    for event in events:
        if isinstance(event, ev.UpdateArrived | ev.ChildProposalArrived):
            seen.add(event.message_id)
            if name_of(f"{event.member}/0") not in seen:
                continue
        kept.append(event)
    return kept


@settings(max_examples=400)
@given(
    st.sampled_from([PLAN, MASKED]), st.lists(st.sampled_from(EVENTS), max_size=40), st.randoms(use_true_random=False)
)
@pytest.mark.long
def test_members_and_sum_are_unaffected_by_reordering_duplicates_and_crashes(
    plan: Plan, events: list[Any], random: Any
) -> None:
    """In any order, the first update of each device counts exactly once."""
    disk = Disk(SavedRound(plan=plan, hash=HASH))
    machine = disk.restart()

    def step(event: Any) -> None:
        nonlocal machine
        if event == CRASH:
            machine = disk.restart()
        elif isinstance(event, ev.CommitArrived) and machine.record.proposal is None:
            # A proposal leaves after it is durable here, so the commit that answers it cannot come before.
            return
        else:
            disk.perform(machine, machine.handle(event, T0))
        machine.validate()

    for event in sensible(events):
        step(event)
    for event in STRAIGHT:
        for again in [event] * random.randint(1, 2):
            step(again)
        if random.random() < 0.5:
            step(CRASH)
    everybody = frozenset(name_of(f"{name}/0") for name in (*DEVICES, "x", "y", "z"))
    expected = tuple(sorted([*(name_of(f"{name}/0").hex() for name in ("d0", "d1", "d3")), "g-1"]))
    assert set(disk.proposals) == {everybody}
    assert len(set(disk.reveals)) <= 1, "one sum, ever"
    # A crash between the making and the storing of a reveal makes it again, of the same sum.
    if disk.record.commit is not None and disk.record.commit.header == FINAL.header:
        assert set(disk.reveals) == {expected}
        assert machine.state is RoundState.REVEALED
    elif plan is MASKED:
        assert machine.record.aborted == RejectReason.BELOW_MINIMUM, "the other commit is of one device"
        assert machine.state is RoundState.REVEALED, "and the tier above is told so"
        assert disk.reveals == []
