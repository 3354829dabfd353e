"""The machine of a round: when it closes, how it answers, and what it reports of each device."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.round_events import (
    FLEET,
    HASH,
    MADE,
    PLAN,
    child,
    child_reveal,
    commit,
    declined,
    kinds,
    name_of,
    only,
    revealed,
    update,
)
from fleetfed_testing.signed_fleet import T0

from fleetfed.gateway import events as ev
from fleetfed.gateway.machine.round_state import (
    KEPT,
    NEVER,
    GatewayContext,
    RoundMachine,
)
from fleetfed.gateway.modes.base import SiteComparison
from fleetfed.gateway.round.closing import EMPTY_SITE_WAIT, site_deadline
from fleetfed.gateway.round.retry import RETRY, RETRY_CAP
from fleetfed.gateway.round.saved_round import RoundState, SavedRound
from fleetfed.shared.errors import IllegalTransitionError, RejectReason
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.node.attendance import Attendance
from fleetfed.shared.wire.devices import DeviceOutcome
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.messages import (
    DATA_REASONS,
    TRAINING_MARGIN,
    DeclineReason,
    MemberState,
    Plan,
    Training,
)
from fleetfed.shared.wire.privacy import Mechanism, Privacy
from fleetfed.shared.wire.topics import MemberKind

Make = Callable[..., RoundMachine]


@pytest.fixture
def make() -> Any:
    """Makes machines, and checks every invariant of each when the test is over."""
    made: list[RoundMachine] = []

    def build(
        *devices: str, gateways: tuple[str, ...] = (), plan: Plan = PLAN, attendance: Any = None, **context: Any
    ) -> RoundMachine:
        machine = RoundMachine(
            SavedRound(plan=plan, hash=HASH),
            FLEET.ring,
            GatewayContext(**{"gateway": "g", "direct": True, "settled": 0, **context}),
            devices=devices,
            gateways=gateways,
            attendance=attendance,
            now=T0,
        )
        machine.handle(ev.UpstreamConnected(), T0)
        made.append(machine)
        return machine

    yield build
    for machine in made:
        machine.validate()


def proposed(machine: RoundMachine, *devices: str, now: int = T0) -> RoundMachine:
    for device in devices:
        machine.handle(update(device), now)
    assert machine.state is RoundState.PROPOSED
    machine.handle(MADE, now)
    return machine


# --- Closing ---------------------------------------------------------------------------------------------------------


def test_round_closes_when_all_expected_devices_have_answered(make: Make) -> None:
    machine = make("a", "b")
    assert kinds(machine.handle(update("a"), T0)) == ["StoreUpdate"]
    instructions = machine.handle(update("b"), T0)
    assert kinds(instructions) == ["StoreUpdate", "MakeProposal"]
    assert kinds(machine.handle(MADE, T0)) == ["StoreProposal", "SendProposal"]


def test_decline_counts_as_an_answer_and_is_reported_in_the_proposal(make: Make) -> None:
    machine = make("a", "b")
    machine.handle(update("a"), T0)
    decline = ev.DeclineArrived(member="b", plan=HASH, message_id=name_of("x"), header=digest(b"x"), reason="labels")
    instructions = machine.handle(decline, T0)
    assert kinds(instructions) == ["StoreDecline", "MakeProposal"]
    assert only(ev.MakeProposal, instructions).declined == {"labels": 1}


def test_a_device_that_declined_may_still_send_an_update(make: Make) -> None:
    machine = make("a", "b")
    decline = ev.DeclineArrived(member="a", plan=HASH, message_id=name_of("x"), header=digest(b"x"), reason="busy")
    machine.handle(decline, T0)
    machine.handle(update("a"), T0)
    assert machine.answered == 1
    assert only(ev.MakeProposal, machine.handle(update("b"), T0)).declined == {}


@pytest.mark.parametrize(("fraction", "devices", "needed"), [(0.7, 10, 7), (0.5, 3, 2), (0.01, 5, 1), (1.0, 4, 4)])
def test_round_closes_when_the_quorum_fraction_has_answered(
    make: Make, fraction: float, devices: int, needed: int
) -> None:
    plan, _ = FLEET.plan(1, quorum=fraction)
    machine = make(*map(str, range(devices)), plan=plan)
    for number in range(needed):
        assert machine.state is RoundState.OPEN
        machine.handle(update(str(number)), T0)
    assert machine.state is RoundState.PROPOSED


def test_round_with_a_quorum_gives_stragglers_the_planned_training_time(make: Make) -> None:
    plan = changed_plan(FLEET.plan(1, quorum=0.5)[0], training=Training(seconds=2.0))
    slow, fast = make("a", "b", plan=plan), make("a", "b", plan=plan)
    for machine in (slow, fast):
        machine.handle(update("a"), T0)
        assert machine.next_deadline() == T0 + round(2_000 * TRAINING_MARGIN)
    fast.handle(update("b"), T0 + 1)
    assert fast.state is RoundState.PROPOSED, "nobody is awaited any more"
    assert kinds(slow.handle(TimerFired(), T0 + 2_399)) == []
    assert kinds(slow.handle(TimerFired(), T0 + 2_400)) == ["MakeProposal"]


def test_round_without_a_quorum_stops_awaiting_overdue_but_not_sleeping_devices(make: Make) -> None:
    plan = changed_plan(PLAN, training=Training(seconds=2.0), quorum=replace(PLAN.quorum, fraction=0.8, overdue=0.5))
    machine = make("a", "b", "c", "d", plan=plan)
    machine.handle(update("a"), T0)
    assert machine.next_deadline() == plan.deadline, "most of the site is missing"
    machine.handle(update("b"), T0)
    assert machine.next_deadline() == T0 + 4_800
    for state in (MemberState.SLEEPING, MemberState.READY):
        machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="c", state=state), T0)
        assert machine.next_deadline() == plan.deadline


def test_a_device_in_a_long_transfer_is_not_overdue_until_it_is_lost(make: Make) -> None:
    plan = changed_plan(PLAN, training=Training(seconds=2.0), quorum=replace(PLAN.quorum, fraction=0.8, overdue=0.5))
    machine = make("a", "b", plan=plan)
    machine.handle(update("a"), T0)
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.READY, transfer="upload"), T0)
    assert machine.next_deadline() == plan.deadline
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.LOST), T0)
    assert machine.next_deadline() == T0 + 4_800


def test_quorum_waits_longer_for_a_device_that_reads_its_data_until_it_answers(make: Make) -> None:
    plan = changed_plan(PLAN, training=Training(seconds=2.0), quorum=replace(PLAN.quorum, fraction=0.3))
    machine = make("a", "b", "c", plan=plan)
    machine.handle(update("a"), T0)
    for transfer in ("reading", ""):
        machine.handle(
            ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.READY, transfer=transfer), T0
        )
        assert machine.next_deadline() == min(T0 + 122_400, plan.deadline)
    machine.handle(update("b"), T0)
    assert machine.next_deadline() == T0 + 2_400


def masked_plan(seconds: float, **secure: Any) -> Plan:
    return changed_plan(FLEET.plan(1, quorum=0.8, secure=FLEET.secure(**secure))[0], training=Training(seconds=seconds))


@pytest.mark.parametrize("seconds", [0.0, 2.0])
@pytest.mark.parametrize("gateways", [(), ("below",)])
@pytest.mark.parametrize("secure", [{"minimum_cohort": 5}, {"minimum_cohort": 2, "minimum_owners": 2}])
def test_round_with_a_quorum_awaits_a_device_needed_for_the_masked_sum(
    make: Make, seconds: float, gateways: tuple[str, ...], secure: dict[str, int]
) -> None:
    plan = masked_plan(seconds, **secure)
    machine = make(*"abcde", plan=plan, gateways=gateways)
    for name in gateways:
        machine.handle(child(name, *"vwxyz"), T0)
    for name in "abcd":
        machine.handle(update(name), T0 + 100)
    assert machine.next_deadline() == plan.deadline
    assert "MakeProposal" in kinds(machine.handle(replace(update("e"), owner="other"), plan.deadline - 1))


def test_a_quorum_waits_for_the_sites_share_of_the_fleets_minimum(make: Make) -> None:
    plan = replace(PLAN, quorum=replace(PLAN.quorum, fraction=0.8, share=0.8))
    machine = make(*"abcde", plan=plan)
    machine.handle(declined("a"), T0)
    for name in "bcd":
        machine.handle(update(name), T0 + 100)
    assert machine.next_deadline() == plan.deadline


def test_a_quorum_waits_for_a_lost_device_only_if_it_can_complete_the_sum(make: Make) -> None:
    hopeless, lost = (make(*"abcde", plan=masked_plan(2.0, minimum_cohort=cohort)) for cohort in (6, 5))
    lost.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="e", state=MemberState.LOST), T0)
    for machine in (hopeless, lost):
        for name in "abcd":
            machine.handle(update(name), T0)
    assert hopeless.next_deadline() == T0 + 2_400
    assert lost.next_deadline() == lost.record.plan.deadline


def test_without_a_training_time_a_quorum_waits_twice_as_long_as_its_devices_took(make: Make) -> None:
    machine = make("a", "b", plan=FLEET.plan(1, quorum=0.5)[0])
    machine.handle(update("a"), T0 + 3_000)
    assert machine.next_deadline() == T0 + 6_000
    assert kinds(machine.handle(TimerFired(), T0 + 6_000)) == ["MakeProposal"]


@pytest.mark.parametrize(("seconds", "given"), [(2.0, 2_400), (0.0, 2_000)])
def test_round_with_a_quorum_waits_for_devices_scheduled_to_wake_later(make: Make, seconds: float, given: int) -> None:
    plan = changed_plan(FLEET.plan(1, quorum=0.5)[0], training=Training(seconds=seconds))
    machine = make("a", "b", plan=plan, awake=T0 + 10_000)
    machine.handle(update("a"), T0 + 1_000)
    assert machine.next_deadline() == T0 + 10_000 + given
    assert "MakeProposal" in kinds(machine.handle(update("b"), T0 + 5_000))


@pytest.mark.parametrize("quorum", [0.5, 1.0], ids=["quorum", "overdue"])
def test_a_round_waits_for_devices_that_reconnect_after_a_broker_outage(make: Make, quorum: float) -> None:
    plan = FLEET.plan(1)[0]
    plan = changed_plan(plan, training=Training(seconds=1.0), quorum=replace(plan.quorum, fraction=quorum, overdue=0.5))
    machine = make("a", "b", "c", "d", plan=plan)
    machine.handle(update("a"), T0 + 500)
    machine.handle(update("b"), T0 + 500)
    assert machine.next_deadline() in (T0 + 1_200, T0 + 2_400)
    machine.handle(ev.SiteInterrupted(T0 + 10_000), T0 + 600)
    assert machine.handle(TimerFired(), T0 + 9_000) == []
    assert kinds(machine.handle(update("c"), T0 + 9_500)) == ["StoreUpdate"]
    assert machine.handle(TimerFired(), T0 + 19_000) == [], "devices are still coming back"
    assert kinds(machine.handle(TimerFired(), T0 + 41_000)) == ["MakeProposal"]


@pytest.mark.parametrize("state", [MemberState.DISCONNECTED, MemberState.RESTING, MemberState.NOT_READY])
def test_a_lost_device_stays_expected_and_one_that_withdraws_does_not(make: Make, state: MemberState) -> None:
    machine = make("a", "b", "c")
    machine.handle(update("a"), T0)
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.LOST), T0)
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="c", state=state), T0)
    assert machine.state is RoundState.OPEN
    instructions = machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=state), T0)
    assert kinds(instructions) == ["MakeProposal"]


def test_device_that_becomes_ready_mid_round_is_awaited(make: Make) -> None:
    machine = make("a")
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.READY), T0)
    assert kinds(machine.handle(update("a"), T0)) == ["StoreUpdate"]
    machine.handle(update("b"), T0)
    assert machine.state is RoundState.PROPOSED


def test_child_gateway_that_reconnects_mid_round_is_awaited(make: Make) -> None:
    machine = make("a")
    machine.handle(ev.MemberChanged(kind=MemberKind.GATEWAY, member="g-1", state=MemberState.READY), T0)
    assert kinds(machine.handle(update("a"), T0)) == ["StoreUpdate"]
    machine.handle(child("g-1", "b"), T0)
    assert machine.state is RoundState.PROPOSED


def test_round_waits_for_the_proposals_of_all_child_gateways(make: Make) -> None:
    machine = make("a", gateways=("g-1", "g-2"))
    machine.handle(update("a"), T0)
    machine.handle(child("g-1", "x", "y"), T0)
    assert machine.state is RoundState.OPEN
    assert kinds(machine.handle(child("g-2"), T0)) == ["StoreChildProposal", "MakeProposal"]


def test_round_closes_at_the_deadline_despite_missing_answers(make: Make) -> None:
    machine = make("a", "b")
    machine.handle(update("a"), T0)
    assert machine.next_deadline() == PLAN.deadline
    assert machine.handle(TimerFired(), PLAN.deadline - 1) == []
    assert kinds(machine.handle(TimerFired(), PLAN.deadline)) == ["MakeProposal"]


def test_higher_gateway_tiers_close_the_round_later() -> None:
    times = [site_deadline(PLAN, level) for level in range(PLAN.tiers)]
    assert times == [T0 + 60_000, T0 + 80_000]
    assert site_deadline(PLAN, 7) == PLAN.expires


def test_round_at_an_empty_site_closes_after_a_short_wait(make: Make) -> None:
    machine = make()
    assert machine.next_deadline() == T0 + EMPTY_SITE_WAIT
    assert kinds(machine.handle(TimerFired(), T0 + EMPTY_SITE_WAIT)) == ["MakeProposal"]


def test_round_closes_immediately_if_no_present_device_is_selected(make: Make) -> None:
    nobody = replace(PLAN, eligibility=replace(PLAN.eligibility, fraction=0.0))
    machine = make("a", "b", plan=nobody, settled=T0 - 1)
    assert machine.next_deadline() == T0 - 1
    assert kinds(machine.handle(TimerFired(), T0)) == ["MakeProposal"]


def test_round_stays_open_until_presence_has_settled_after_startup(make: Make) -> None:
    machine = make("a", settled=T0 + 500)
    machine.handle(update("a"), T0)
    assert machine.next_deadline() == T0 + 500
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.READY), T0 + 100)
    assert machine.next_deadline() == PLAN.deadline


def test_round_does_not_close_early_before_the_site_broker_is_connected(make: Make) -> None:
    machine = make("a", settled=NEVER)
    machine.handle(update("a"), T0)
    assert machine.next_deadline() == PLAN.deadline
    assert kinds(machine.handle(ev.SiteConnected(T0), T0)) == ["MakeProposal"]


def test_updates_of_devices_revoked_meanwhile_are_not_proposed(make: Make) -> None:
    machine = make("a", "b", "c")
    machine.handle(update("a"), T0)
    machine.handle(update("b"), T0)
    machine.handle(ev.RevocationsChanged(serials=frozenset({update("a").serial})), T0)
    instructions = machine.handle(update("c"), T0)
    assert kinds(instructions) == ["StoreUpdate", "DropUpdates", "MakeProposal"]
    assert instructions[1] == ev.DropUpdates(message_ids=(name_of("a/0"),))
    assert only(ev.MakeProposal, instructions).rejected == {"revoked": 1}
    assert only(ev.StoreProposal, machine.handle(MADE, T0)).withdrawn == {name_of("a/0"): "revoked"}
    assert list(machine.record.own_part()) == sorted([name_of("b/0"), name_of("c/0")])


@pytest.mark.parametrize("before_revocation", ["a", "abcd"])
def test_revoked_update_does_not_count_toward_the_cohort(make: Make, before_revocation: str) -> None:
    plan = masked_plan(2.0, minimum_cohort=4)
    machine = make(*"abcde", plan=plan)
    for name in before_revocation:
        machine.handle(update(name), T0)
    machine.handle(ev.RevocationsChanged(serials=frozenset({update("a").serial})), T0)
    for name in "bcd":
        machine.handle(update(name), T0)
    assert machine.next_deadline() == plan.deadline


def test_device_that_keeps_restarting_extends_the_round_only_once(make: Make) -> None:
    plan = changed_plan(FLEET.plan(1, quorum=0.5)[0], training=Training(seconds=2.0))
    machine = make("a", "b", plan=plan)
    machine.handle(update("a"), T0)
    for now in (T0 + 1_000, T0 + 2_000, T0 + 3_000):
        for state in (MemberState.LOST, MemberState.READY):
            machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=state), now)
        assert machine.next_deadline() == T0 + 1_000 + 2_400


def test_full_round_closes_at_once_and_rejects_further_devices(make: Make) -> None:
    machine = make("a", "b", plan=changed_plan(PLAN, quorum=replace(PLAN.quorum, cohort_cap=1)))
    assert only(ev.MakeProposal, machine.handle(update("a"), T0)).plan == HASH
    assert only(ev.Reject, machine.handle(update("b"), T0)).reason is RejectReason.COHORT_FULL


@pytest.mark.parametrize(
    ("second", "now", "reason"),
    [
        (update("b"), PLAN.deadline, RejectReason.LATE),
        (update("a", version=1), T0, RejectReason.DUPLICATE),
        (replace(update("b"), message_id=update("a").message_id), T0, RejectReason.CONFLICT),
        (update("b", size=1), T0, RejectReason.OVERLOADED),
    ],
)
def test_update_without_room_in_the_round_is_rejected_with_the_first_reason(
    make: Make, second: ev.UpdateArrived, now: int, reason: RejectReason
) -> None:
    machine = make("a", "b", journal_limit=100)
    machine.handle(update("a", size=100), T0)
    assert only(ev.Reject, machine.handle(second, now)).reason is reason
    assert list(machine.record.accepted) == ["a"]


def test_outliers_are_withdrawn_as_the_round_closes_and_keep_their_reason(make: Make) -> None:
    machine = make("a", "b", "c")
    with mock.patch.object(type(machine.rules), "compare", return_value=SiteComparison(outliers={"a": 50, "b": 60})):
        proposed(machine, "a", "b", "c")
    assert list(machine.record.accepted) == ["c"]
    assert machine.record.void[update("a").message_id] == machine.devices.get("a").rejection == "outlier"


@pytest.mark.parametrize(("cohort", "absent"), [(2, ["d"]), (3, ["c", "d"])])
def test_silent_members_become_absent_and_so_does_one_whose_declines_cost_the_cohort(
    make: Make, cohort: int, absent: list[str]
) -> None:
    attendance = {MemberKind.DEVICE: Attendance(), MemberKind.GATEWAY: Attendance()}
    plan = masked_plan(2.0, minimum_cohort=cohort)
    for _ in range(2):
        machine = make(*"abcd", gateways=("g-1", "g-2"), plan=plan, attendance=attendance)
        for answer in (update("a"), update("b"), declined("c"), child("g-1")):
            machine.handle(answer, T0)
        machine.handle(TimerFired(), plan.deadline)
    assert attendance[MemberKind.DEVICE].absent() == absent
    assert attendance[MemberKind.GATEWAY].absent() == ["g-2"]


def test_resting_device_is_shown_as_awaited_only_while_the_cohort_needs_it(make: Make) -> None:
    machine = make(*"abc", gateways=("g-1", "g-2"), plan=masked_plan(2.0, minimum_cohort=2))
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="c", state=MemberState.RESTING), T0)
    machine.handle(ev.MemberChanged(kind=MemberKind.GATEWAY, member="g-2", state=MemberState.RESTING), T0)
    machine.handle(update("a"), T0)
    assert machine.awaited == {"b", "c", "g-1"}
    machine.handle(update("b"), T0)
    assert machine.awaited == {"g-1"}


def test_abandoned_round_stops_repeating_its_proposal(make: Make) -> None:
    machine = proposed(make("a"), "a")
    assert kinds(machine.handle(TimerFired(), PLAN.expires + KEPT)) == ["StoreDone"]
    assert machine.next_deadline() is None


# --- Repetitions -----------------------------------------------------------------------------------------------------


def test_the_same_update_again_gets_the_same_receipt_in_every_state(make: Make) -> None:
    machine = make("a")
    proposed(machine, "a")
    for step in (None, commit("a"), revealed(commit("a")), receipt("reveal")):
        if step is not None:
            machine.handle(step, T0)
        assert machine.handle(update("a"), T0) == [ev.Confirm(update("a"))]


def receipt(of: str, reason: RejectReason | None = None) -> ev.UpstreamReceiptArrived:
    return ev.UpstreamReceiptArrived(message_id=name_of(of), reason=reason)


def test_repeated_child_proposal_is_answered_with_the_commit_if_available(make: Make) -> None:
    machine = make(gateways=("g-1",))
    machine.handle(child("g-1", "x"), T0)
    machine.handle(MADE, T0)
    assert kinds(machine.handle(child("g-1", "x"), T0)) == ["Confirm"]
    machine.handle(commit("x"), T0)
    assert machine.handle(child("g-1", "x"), T0) == [ev.RelayCommit("g-1")]


def test_another_proposal_of_the_same_child_is_a_conflict(make: Make) -> None:
    machine = make("a", gateways=("g-1",))
    machine.handle(child("g-1", "x"), T0)
    assert only(ev.Reject, machine.handle(child("g-1", "y", version=1), T0)).reason is RejectReason.CONFLICT


def test_a_childs_proposal_after_the_close_is_late(make: Make) -> None:
    machine = proposed(make("a"), "a")
    assert only(ev.Reject, machine.handle(child("g-1", "x"), T0)).reason is RejectReason.LATE


def test_children_cannot_exceed_the_cohort(make: Make) -> None:
    plan, _ = FLEET.plan(1, cohort=2)
    machine = make("a", gateways=("g-1",), plan=plan)
    machine.handle(update("a"), T0)
    assert only(ev.Reject, machine.handle(child("g-1", "x", "y"), T0)).reason is RejectReason.COHORT_FULL


# --- Commit and reveal -----------------------------------------------------------------------------------------------


def test_updates_excluded_by_the_commit_are_dropped_from_the_sum(make: Make) -> None:
    machine = proposed(make("a", "b"), "a", "b")
    instructions = machine.handle(commit("b"), T0)
    assert kinds(instructions) == ["StoreCommit", "DropUpdates", "MakeReveal"]
    assert only(ev.DropUpdates, instructions).message_ids == (name_of("a/0"),)
    assert only(ev.MakeReveal, instructions).count == 1


def test_reveal_waits_for_child_gateways_included_in_the_commit(make: Make) -> None:
    machine = make("a", gateways=("g-1", "g-2"))
    machine.handle(child("g-1", "x", "y"), T0)
    machine.handle(child("g-2", "z"), T0)
    proposed(machine, "a")
    final = commit("a", "x")
    assert kinds(machine.handle(final, T0)) == ["StoreCommit", "RelayCommit", "RelayCommit"]
    wrong = machine.handle(child_reveal("g-1", 2, commit=final.header), T0)
    assert only(ev.Reject, wrong).reason is RejectReason.OUT_OF_RANGE
    stranger = machine.handle(child_reveal("g-2", 1, commit=final.header), T0)
    assert only(ev.Reject, stranger).reason is RejectReason.OUT_OF_RANGE
    instructions = machine.handle(child_reveal("g-1", 1, commit=final.header), T0)
    assert kinds(instructions) == ["StoreChildReveal", "MakeReveal"]
    assert only(ev.MakeReveal, instructions).count == 2
    assert kinds(machine.handle(child_reveal("g-1", 1, commit=final.header), T0)) == ["Confirm"]
    other = machine.handle(child_reveal("g-1", 1, commit=final.header, version=1), T0)
    assert only(ev.Reject, other).reason is RejectReason.CONFLICT


def test_a_second_commit_is_a_conflict_and_the_first_counts(make: Make) -> None:
    machine = proposed(make("a", "b"), "a", "b")
    machine.handle(commit("a"), T0)
    assert only(ev.CountRejection, machine.handle(commit("b", version=1), T0)).reason is RejectReason.CONFLICT
    assert list(machine.record.own_part()) == [name_of("a/0")]


def test_commit_that_does_not_match_the_proposal_is_rejected(make: Make) -> None:
    machine = proposed(make("a"), "a")
    for bad in (commit("a", "x"), commit("a", gateway="other"), commit("a", proposal=bytes(32))):
        assert only(ev.CountRejection, machine.handle(bad, T0)).reason is RejectReason.NOT_PROPOSED
    assert machine.state is RoundState.PROPOSED


def test_child_gateway_accepts_a_commit_that_lists_members_of_other_sites(make: Make) -> None:
    machine = proposed(make("a", direct=False), "a")
    assert kinds(machine.handle(commit("a", "x", gateway="above"), T0)) == ["StoreCommit", "MakeReveal"]


def test_an_empty_commit_needs_no_reveal(make: Make) -> None:
    machine = proposed(make("a"), "a")
    assert kinds(machine.handle(commit(), T0)) == ["StoreCommit", "DropUpdates", "StoreDone"]
    assert machine.state is RoundState.CLOSED


def test_proposal_and_reveal_are_resent_with_exponential_backoff(make: Make) -> None:
    machine = proposed(make("a"), "a")
    now, pauses = T0, []
    for _ in range(6):
        due = machine.next_deadline()
        assert due is not None
        pauses.append(due - now)
        now = due
        assert machine.handle(TimerFired(), now) == [ev.SendProposal()]
    assert pauses == [RETRY, 2 * RETRY, 4 * RETRY, 8 * RETRY, RETRY_CAP, RETRY_CAP]
    machine.handle(commit("a"), now)
    assert kinds(machine.handle(revealed(commit("a")), now)) == ["StoreReveal", "SendReveal"]
    assert machine.next_deadline() == now + RETRY


def test_proposal_is_held_during_an_upstream_outage_and_sent_on_reconnect(make: Make) -> None:
    machine = make("a")
    machine.handle(ev.UpstreamLost(), T0)
    machine.handle(update("a"), T0)
    assert kinds(machine.handle(MADE, T0)) == ["StoreProposal"]
    assert machine.next_deadline() == PLAN.expires + KEPT, "there is nobody to send it to"
    assert machine.handle(ev.UpstreamConnected(), T0) == [ev.SendProposal()]


def test_reveal_receipt_or_proposal_rejection_closes_the_round(make: Make) -> None:
    machine = proposed(make("a"), "a")
    assert machine.handle(receipt("proposal", RejectReason.OVERLOADED), T0) == []
    assert machine.handle(receipt("proposal"), T0) == []
    assert machine.next_deadline() == T0 + RETRY_CAP
    machine.handle(commit("a"), T0)
    machine.handle(revealed(commit("a")), T0)
    assert machine.handle(receipt("unknown"), T0) == []
    assert kinds(machine.handle(receipt("reveal"), T0)) == ["StoreDone"]
    rejected = proposed(make("a"), "a")
    assert kinds(rejected.handle(receipt("proposal", RejectReason.LATE), T0)) == ["CountRejection", "StoreDone"]


def test_round_is_abandoned_after_a_prolonged_upstream_outage(make: Make) -> None:
    proposal = proposed(make("a"), "a")
    waits = make("a", gateways=("g-1",))
    waits.handle(child("g-1", "x"), T0)
    proposed(waits, "a")
    waits.handle(commit("a", "x"), T0)
    assert waits.state is RoundState.COMMITTED
    for machine in (proposal, waits):
        machine.handle(ev.UpstreamLost(), T0)
        void = machine.next_deadline()
        assert void == PLAN.expires + KEPT
        assert machine.handle(TimerFired(), void - 1) == []
        assert kinds(machine.handle(TimerFired(), void)) == ["StoreDone"]
        assert machine.next_deadline() is None
        assert kinds(machine.handle(commit("a", version=1), void)) == ["CountRejection"]


def test_a_closed_round_never_opens_again(make: Make) -> None:
    machine = proposed(make("a"), "a")
    with pytest.raises(IllegalTransitionError, match="proposed -> open"):
        machine.state = RoundState.OPEN


# --- What operators are told of each device ---------------------------------------------------------------------------


def test_the_outcome_of_every_invited_device_is_known(make: Make) -> None:
    machine = make("a", "b", "c", "d")
    machine.handle(update("a"), T0)
    machine.handle(declined("b", "busy"), T0)
    machine.devices.record_rejection("c", RejectReason.BAD_SIGNATURE)
    machine.devices.record_rejection("stranger", RejectReason.BAD_SIGNATURE)
    assert machine.outcomes() == {
        "a": (DeviceOutcome.ACCEPTED, ""),
        "b": (DeviceOutcome.DECLINED, "busy"),
        "c": (DeviceOutcome.REJECTED, "bad_signature"),
        "d": (DeviceOutcome.SILENT, ""),
    }


def test_update_excluded_by_the_commit_has_the_outcome_left_out(make: Make) -> None:
    machine = proposed(make("a", "b"), "a", "b")
    machine.handle(commit("a"), T0)
    assert machine.outcomes()["a"] == (DeviceOutcome.ACCEPTED, "")
    assert machine.outcomes()["b"][0] is DeviceOutcome.LEFT_OUT


@pytest.mark.parametrize("reason", list(DeclineReason))
def test_dp_round_outcomes_omit_data_dependent_decline_reasons(make: Make, reason: DeclineReason) -> None:
    machine = make("a", "b")
    machine.handle(declined("a", reason), T0)
    assert machine.outcomes()["a"] == (DeviceOutcome.DECLINED, reason)
    private = Privacy(
        mechanism=Mechanism.COORDINATOR, clip=1.0, noise_multiplier=1.0, max_participations=1, epsilon=1.0, delta=1e-6
    )
    machine = make("a", "b", plan=changed_plan(PLAN, privacy=private))
    machine.handle(declined("a", reason), T0)
    assert machine.outcomes()["a"] == (DeviceOutcome.DECLINED, "" if reason in DATA_REASONS else reason)


def test_restart_leaves_stragglers_their_time_if_the_plan_sets_none(make: Make) -> None:
    before = make(*"abc", plan=FLEET.plan(1, quorum=0.3)[0])
    before.handle(update("a"), T0 + 3_000)
    stored = replace(before.record, accepted=dict(before.record.accepted))
    after = RoundMachine(stored, FLEET.ring, before.context, devices="abc", gateways=(), now=T0 + 4_000)
    assert after.next_deadline() == T0 + 12_000
    after.handle(update("b"), T0 + 4_050)
    assert after.next_deadline() == T0 + 12_100
