"""The machine of a round: when it closes, how it answers, and what it reports of each device."""

from __future__ import annotations

import copy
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
    MASKED,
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
    MAX_WAIT_AFTER_EXPIRY_MS,
    NEVER_MS,
    GatewayContext,
    RoundMachine,
)
from fleetfed.gateway.round.closing import EMPTY_SITE_WAIT_MS, site_deadline
from fleetfed.gateway.round.retry import FIRST_RETRY_DELAY_MS, MAX_RETRY_DELAY_MS
from fleetfed.gateway.round.saved_round import RoundState, SavedRound
from fleetfed.shared.errors import IllegalTransitionError, RejectReason, RemoteProtocolError
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.node.absence import AbsenceTracker
from fleetfed.shared.wire.devices import DeviceOutcome
from fleetfed.shared.wire.envelope import SignedHeader, digest
from fleetfed.shared.wire.messages import (
    DATA_REASONS,
    STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO,
    DeclineReason,
    MemberState,
    Plan,
    Robust,
    Training,
)
from fleetfed.shared.wire.privacy import Mechanism, Privacy
from fleetfed.shared.wire.topics import MemberKind
from fleetfed.shared.wire.update import UpdateExtension

Make = Callable[..., RoundMachine]
NOBODY = replace(PLAN, eligibility=replace(PLAN.eligibility, fraction=0.0))


@pytest.fixture
def make() -> Any:
    """Makes machines, and checks every invariant of each when the test is over."""
    made: list[RoundMachine] = []

    def build(
        *devices: str, gateways: tuple[str, ...] = (), plan: Plan = PLAN, absences: Any = None, **context: Any
    ) -> RoundMachine:
        machine = RoundMachine(
            SavedRound(plan=plan, hash=HASH),
            FLEET.ring,
            GatewayContext(**{"gateway": "g", "direct": True, "settled": 0, **context}),
            devices=devices,
            gateways=gateways,
            absences=absences,
            now=T0,
            connected=True,
        )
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


def rejection(machine: RoundMachine, message: Any, now: int = T0) -> RejectReason:
    """Return why the machine rejects a member's message. It must do nothing else."""
    (answer,) = machine.handle(message, now)
    assert isinstance(answer, ev.Reject)
    assert answer.message is message
    return answer.reason


def counted(instructions: list[ev.Instruction]) -> tuple[RejectReason, bool]:
    """Return why a message from above was rejected, and whether that raises an alarm."""
    found = only(ev.CountRejection, instructions)
    return found.reason, found.alarm


def restarted(machine: RoundMachine, **members: Any) -> RoundMachine:
    members = {"devices": (), "gateways": (), **members}
    return RoundMachine(copy.deepcopy(machine.record), machine.ring, machine.context, now=T0, **members)


# --- Closing ---------------------------------------------------------------------------------------------------------


def test_round_closes_when_all_expected_devices_have_answered(make: Make) -> None:
    machine = make("a", "b")
    assert machine.handle(update("a"), T0) == [ev.StoreUpdate(update("a"))]
    instructions = machine.handle(update("b"), T0)
    assert kinds(instructions) == ["StoreUpdate", "MakeProposal"]
    assert machine.handle(MADE, T0) == [ev.StoreProposal(MADE.raw, {}), ev.SendProposal()]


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
        assert machine.next_deadline() == T0 + round(2_000 * STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO)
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
    assert machine.next_deadline() == T0 + EMPTY_SITE_WAIT_MS
    assert kinds(machine.handle(TimerFired(), T0 + EMPTY_SITE_WAIT_MS)) == ["MakeProposal"]


def test_round_closes_immediately_if_no_present_device_is_selected(make: Make) -> None:
    machine = make("a", "b", plan=NOBODY, settled=T0 - 1)
    assert machine.next_deadline() == T0 - 1
    assert kinds(machine.handle(TimerFired(), T0)) == ["MakeProposal"]


def test_round_stays_open_until_presence_has_settled_after_startup(make: Make) -> None:
    machine = make("a", settled=T0 + 500)
    machine.handle(update("a"), T0)
    assert machine.next_deadline() == T0 + 500
    machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member="b", state=MemberState.READY), T0 + 100)
    assert machine.next_deadline() == PLAN.deadline


def test_round_does_not_close_early_before_the_site_broker_is_connected(make: Make) -> None:
    machine = make("a", settled=NEVER_MS)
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
    assert rejection(machine, update("b")) is RejectReason.COHORT_FULL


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
    machine = make("a", "b", journal_limit_bytes=100)
    machine.handle(update("a", size=100), T0)
    assert rejection(machine, second, now) is reason
    assert list(machine.record.accepted) == ["a"]


def test_outliers_are_withdrawn_as_the_round_closes_and_keep_their_reason(make: Make) -> None:
    machine = make("a", "b", "c")
    with mock.patch.object(type(machine.rules), "find_outliers", return_value={"a": 50, "b": 60}):
        proposed(machine, "a", "b", "c")
    assert list(machine.record.accepted) == ["c"]
    assert machine.record.void[update("a").message_id] == machine.devices.get("a").rejection == "outlier"


@pytest.mark.parametrize(("cohort", "absent"), [(2, ["d"]), (3, ["c", "d"])])
def test_silent_members_become_absent_and_so_does_one_whose_declines_cost_the_cohort(
    make: Make, cohort: int, absent: list[str]
) -> None:
    absences = {MemberKind.DEVICE: AbsenceTracker(), MemberKind.GATEWAY: AbsenceTracker()}
    plan = masked_plan(2.0, minimum_cohort=cohort)
    for _ in range(2):
        machine = make(*"abcd", gateways=("g-1", "g-2"), plan=plan, absences=absences)
        for answer in (update("a"), update("b"), declined("c"), child("g-1")):
            machine.handle(answer, T0)
        machine.handle(TimerFired(), plan.deadline)
    assert absences[MemberKind.DEVICE].absent() == absent
    assert absences[MemberKind.GATEWAY].absent() == ["g-2"]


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
    assert kinds(machine.handle(TimerFired(), PLAN.expires + MAX_WAIT_AFTER_EXPIRY_MS)) == ["StoreDone"]
    assert machine.next_deadline() is None


def test_round_closes_at_once_when_the_tier_above_has_closed_it(make: Make) -> None:
    assert kinds(make("a").handle(ev.UpstreamRoundClosed(), T0)) == ["MakeProposal"]


def test_stragglers_time_begins_when_they_can_have_reconnected(make: Make) -> None:
    machine = make("a", "b", plan=FLEET.plan(1, quorum=0.5)[0])
    machine.handle(ev.SiteConnected(T0, T0 + 10_000), T0)
    machine.handle(declined("a"), T0 + 1_000)
    assert machine.next_deadline() == T0 + 12_000


def test_time_that_the_plan_took_to_arrive_gives_stragglers_no_more_time(make: Make) -> None:
    machine = make("a", "b", plan=replace(FLEET.plan(1, quorum=0.5)[0], opened=T0 - 9_000))
    machine.handle(update("a"), T0 + 1_000)
    assert machine.next_deadline() == T0 + 2_000


# --- Answers ---------------------------------------------------------------------------------------------------------


def admit(machine: RoundMachine, header: SignedHeader) -> bool | RejectReason:
    try:
        return machine.admit(header, UpdateExtension.decode(header), "a", now=T0)
    except RemoteProtocolError as error:
        return error.reason


@pytest.mark.parametrize(
    ("plan", "outcome"),
    [
        (PLAN, True),
        (replace(PLAN, round=2), RejectReason.WRONG_ROUND),
        (MASKED, RejectReason.WRONG_SHAPE),
        (changed_plan(PLAN, model_sha256=digest(b"another model")), RejectReason.WRONG_MODEL),
        (NOBODY, RejectReason.NOT_SELECTED),
    ],
)
def test_header_is_admitted_only_if_it_fits_the_plan(make: Make, plan: Plan, outcome: bool | RejectReason) -> None:
    assert admit(make("a", plan=plan), FLEET.update("a", PLAN, HASH).header) is outcome


@pytest.mark.parametrize(
    ("earlier", "outcome"),
    [({}, False), ({"header": digest(b"other")}, RejectReason.DUPLICATE), ({"member": "b"}, RejectReason.CONFLICT)],
)
def test_header_with_a_known_message_id_is_not_received_again(
    make: Make, earlier: dict[str, Any], outcome: bool | RejectReason
) -> None:
    machine, header = make("a", "b"), FLEET.update("a", PLAN, HASH).header
    same = replace(update("a"), message_id=header.fields.message_id, header=header.hash)
    machine.handle(replace(same, **earlier), T0)
    assert admit(machine, header) is outcome


def test_accepted_update_keeps_its_owner_and_its_length(make: Make) -> None:
    machine = make("a", "b")
    machine.handle(replace(update("a"), owner="acme", length=mock.sentinel.length), T0)
    accepted = machine.record.accepted["a"]
    assert (accepted.owner, accepted.length) == ("acme", mock.sentinel.length)


def test_decline_is_stored_once_and_only_from_an_invited_device_of_an_open_round(make: Make) -> None:
    machine = make("a", "b")
    assert machine.handle(declined("a"), T0) == [ev.StoreDecline(declined("a"))]
    assert machine.handle(declined("a"), T0) == [ev.Confirm(declined("a"))]
    assert proposed(machine, "b").handle(declined("c"), T0) == [ev.Confirm(declined("c"))]
    assert rejection(make("a", plan=NOBODY), declined("a")) is RejectReason.NOT_SELECTED


def test_only_invited_devices_without_an_answer_may_still_answer(make: Make) -> None:
    machine = make(*"abc")
    machine.record.quarantined = frozenset("d")
    machine.handle(update("a"), T0)
    machine.handle(declined("b"), T0)
    assert [name for name in "abcd" if machine.may_answer(name)] == ["c"]


def test_proposal_counts_the_declines_and_rejections_of_the_whole_subtree(make: Make) -> None:
    machine = make(*"abc", gateways=("g-1",))
    machine.handle(ev.RevocationsChanged(serials=frozenset(update(name).serial for name in "ab")), T0)
    for name in "aab":
        assert rejection(machine, update(name)) is RejectReason.REVOKED
    machine.handle(replace(child("g-1"), declined={"busy": 4, "labels": 0}, rejected={"revoked": 5}), T0)
    order = only(ev.MakeProposal, machine.handle(TimerFired(), PLAN.deadline))
    assert (order.declined, order.rejected) == ({"busy": 4}, {"revoked": 7})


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
    assert machine.handle(child("g-1", "x"), T0) == [ev.Confirm(child("g-1", "x"))]
    machine.handle(commit("x"), T0)
    assert machine.handle(child("g-1", "x"), T0) == [ev.RelayCommit("g-1")]
    header_only = ev.ChildProposalRepeated(member="g-1", plan=HASH, message_id=name_of("g-1/0"), header=digest(b""))
    assert machine.handle(header_only, T0) == [ev.RelayCommit("g-1")]


def test_another_proposal_of_the_same_child_is_a_conflict(make: Make) -> None:
    machine = make("a", gateways=("g-1",))
    machine.handle(child("g-1", "x"), T0)
    assert rejection(machine, child("g-1", "y", version=1)) is RejectReason.CONFLICT


def test_a_childs_proposal_after_the_close_is_late(make: Make) -> None:
    machine = proposed(make("a"), "a")
    assert rejection(machine, child("g-1", "x")) is RejectReason.LATE


def test_childs_proposal_must_fit_into_the_cohort_and_repeat_no_update(make: Make) -> None:
    plan, _ = FLEET.plan(1, cohort=2)
    machine = make("a", gateways=("g-1",), plan=plan)
    machine.handle(update("a"), T0)
    assert rejection(machine, child("g-1", "x", "y")) is RejectReason.COHORT_FULL
    assert rejection(machine, child("g-1", "a")) is RejectReason.CONFLICT
    assert machine.handle(child("g-1", "x"), T0)[0] == ev.StoreChildProposal(child("g-1", "x"))
    assert machine.is_full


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
    assert rejection(machine, child_reveal("g-1", 2, commit=final.header)) is RejectReason.OUT_OF_RANGE
    stranger = machine.handle(child_reveal("g-2", 1, commit=final.header), T0)
    assert only(ev.Reject, stranger).reason is RejectReason.OUT_OF_RANGE
    reveal = child_reveal("g-1", 1, commit=final.header)
    own = ev.MakeReveal(commit=final, own=(name_of("a/0"),), count=2, work=machine.rules.reveal_work(1))
    assert machine.handle(reveal, T0) == [ev.StoreChildReveal(reveal), own]
    assert machine.handle(reveal, T0) == [ev.Confirm(reveal)]
    assert rejection(machine, child_reveal("g-1", 1, commit=final.header, version=1)) is RejectReason.CONFLICT


def test_a_second_commit_is_a_conflict_and_the_first_counts(make: Make) -> None:
    machine = proposed(make("a", "b"), "a", "b")
    machine.handle(commit("a"), T0)
    assert counted(machine.handle(commit("b", version=1), T0)) == (RejectReason.CONFLICT, True)
    assert list(machine.record.own_part()) == [name_of("a/0")]


def test_commit_that_does_not_match_the_proposal_is_rejected(make: Make) -> None:
    machine = proposed(make("a"), "a")
    for misdirected in (commit("a", gateway="other"), commit("a", proposal=bytes(32))):
        assert counted(machine.handle(misdirected, T0)) == (RejectReason.NOT_PROPOSED, False)
    assert counted(machine.handle(commit("a", "x"), T0)) == (RejectReason.NOT_PROPOSED, True)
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
    assert pauses == [
        FIRST_RETRY_DELAY_MS,
        2 * FIRST_RETRY_DELAY_MS,
        4 * FIRST_RETRY_DELAY_MS,
        8 * FIRST_RETRY_DELAY_MS,
        MAX_RETRY_DELAY_MS,
        MAX_RETRY_DELAY_MS,
    ]
    machine.handle(commit("a"), now)
    assert kinds(machine.handle(revealed(commit("a")), now)) == ["StoreReveal", "SendReveal"]
    assert machine.next_deadline() == now + FIRST_RETRY_DELAY_MS


def test_proposal_is_held_during_an_upstream_outage_and_sent_on_reconnect(make: Make) -> None:
    machine = make("a")
    machine.handle(ev.UpstreamLost(), T0)
    machine.handle(update("a"), T0)
    assert kinds(machine.handle(MADE, T0)) == ["StoreProposal"]
    assert machine.next_deadline() == PLAN.expires + MAX_WAIT_AFTER_EXPIRY_MS, "there is nobody to send it to"
    assert machine.handle(ev.UpstreamConnected(), T0) == [ev.SendProposal()]


def test_reveal_receipt_or_proposal_rejection_closes_the_round(make: Make) -> None:
    machine = proposed(make("a"), "a")
    assert machine.handle(receipt("proposal", RejectReason.OVERLOADED), T0) == []
    assert machine.handle(receipt("proposal"), T0) == []
    assert machine.next_deadline() == T0 + MAX_RETRY_DELAY_MS
    machine.handle(commit("a"), T0)
    machine.handle(revealed(commit("a")), T0)
    assert machine.handle(receipt("unknown"), T0) == []
    assert kinds(machine.handle(receipt("reveal"), T0)) == ["StoreDone"]
    rejected = proposed(make("a"), "a")
    instructions = rejected.handle(receipt("proposal", RejectReason.LATE), T0)
    assert kinds(instructions) == ["CountRejection", "StoreDone"]
    assert counted(instructions) == (RejectReason.LATE, False)
    assert rejected.next_deadline() is None


def test_round_is_abandoned_after_a_prolonged_upstream_outage(make: Make) -> None:
    machine = proposed(make("a"), "a")
    machine.handle(ev.UpstreamLost(), T0)
    void = machine.next_deadline()
    assert void == PLAN.expires + MAX_WAIT_AFTER_EXPIRY_MS
    assert machine.handle(TimerFired(), void - 1) == []
    assert kinds(machine.handle(TimerFired(), void)) == ["StoreDone"]
    assert machine.next_deadline() is None
    assert kinds(machine.handle(commit("a", version=1), void)) == ["CountRejection"]


def assert_aborts(machine: RoundMachine, by: ev.CommitArrived, instructions: list[Any], reason: RejectReason) -> None:
    """Assert that the machine stores and sends the reason instead of a sum."""
    assert "MakeReveal" not in kinds(instructions)
    order = only(ev.MakeRejection, instructions)
    assert (order.commit, order.reason) == (by, reason)
    assert machine.handle(revealed(by), T0) == [ev.StoreRejection(by.raw, str(reason), b"reveal"), ev.SendReveal()]


def test_commit_below_the_minimum_cohort_aborts_the_round_for_good(make: Make) -> None:
    machine = proposed(make(*"abc", plan=MASKED), *"abc")
    instructions = machine.handle(commit("a"), T0)
    assert counted(instructions) == (RejectReason.BELOW_MINIMUM, True)
    assert_aborts(machine, commit("a"), instructions, RejectReason.BELOW_MINIMUM)
    assert kinds(machine.handle(commit(*"abc"), T0)) == ["CountRejection"]


def test_commit_with_the_minimum_cohort_is_stored_and_ends_the_retries(make: Make) -> None:
    machine, final = proposed(make("a", "b", plan=MASKED), "a", "b"), commit("a", "b")
    store, order = machine.handle(final, T0)
    assert store == ev.StoreCommit(final.raw)
    assert isinstance(order, ev.MakeReveal)
    assert machine.next_deadline() is None


def test_commit_without_a_proposal_aborts_the_round_only_if_it_names_this_gateway(make: Make) -> None:
    machine = make("a")
    assert counted(machine.handle(commit("a", gateway="other"), T0)) == (RejectReason.WRONG_PLAN, False)
    instructions = machine.handle(commit("a"), T0)
    assert counted(instructions) == (RejectReason.NOT_PROPOSED, True)
    assert_aborts(machine, commit("a"), instructions, RejectReason.NOT_PROPOSED)


@pytest.fixture
def parent(make: Make) -> RoundMachine:
    """A gateway that has proposed the updates x and y of two gateways below. A third one has none."""
    machine = make(gateways=("g-1", "g-2", "g-3"))
    for proposal in (child("g-1", "x"), child("g-2", "y"), child("g-3")):
        machine.handle(proposal, T0)
    return proposed(machine)


def test_childs_reveal_needs_its_proposal_and_this_rounds_commit(parent: RoundMachine) -> None:
    final = commit("x", "y")
    assert rejection(parent, child_reveal("g-1", 1, commit=final.header)) is RejectReason.NOT_PROPOSED
    parent.handle(final, T0)
    assert rejection(parent, child_reveal("g-1", 1, commit=commit("x").header)) is RejectReason.NOT_PROPOSED
    assert rejection(parent, child_reveal("stranger", 1, commit=final.header)) is RejectReason.NOT_PROPOSED


def test_child_that_rejects_the_commit_is_left_out_without_a_wait(parent: RoundMachine) -> None:
    final = commit("x", "y")
    parent.handle(final, T0)
    no_sum = child_reveal("g-1", 0, commit=final.header, reason=RejectReason.BELOW_MINIMUM)
    instructions = parent.handle(no_sum, T0)
    assert ev.StoreChildReveal(no_sum, {"x": "g-1"}) in instructions
    assert counted(instructions) == (RejectReason.BELOW_MINIMUM, True)
    assert rejection(parent, child_reveal("g-1", 1, commit=final.header, version=1)) is RejectReason.CONFLICT
    reveal = only(ev.MakeReveal, parent.handle(child_reveal("g-2", 1, commit=final.header), T0))
    assert (reveal.count, reveal.left_out) == (1, {"x": "g-1"})


def test_parent_names_a_missing_child_and_reveals_the_rest_once_at_its_deadline(parent: RoundMachine) -> None:
    final = commit("x", "y")
    parent.handle(final, T0)
    parent.handle(child_reveal("g-2", 1, commit=final.header), T0)
    halfway = (T0 + PLAN.expires) // 2
    assert (parent.awaited, parent.awaited_until, parent.next_deadline()) == ({"g-1"}, halfway, halfway)
    assert parent.handle(TimerFired(), halfway - 1) == []
    reveal = only(ev.MakeReveal, parent.handle(TimerFired(), halfway))
    assert (reveal.count, reveal.left_out) == (1, {"x": "g-1"})
    # The reveal is not signed yet.
    assert rejection(parent, child_reveal("g-1", 1, commit=final.header), halfway) is RejectReason.LATE
    assert parent.handle(TimerFired(), PLAN.expires) == parent.handle(final, halfway) == []
    assert not parent.awaited


def test_slow_child_counts_until_the_deadline_for_sums(parent: RoundMachine) -> None:
    final = commit("x")
    parent.handle(final, T0)
    slow = child_reveal("g-1", 1, commit=final.header)
    reveal = only(ev.MakeReveal, parent.handle(slow, parent.awaited_until - 1))
    assert (reveal.count, reveal.left_out) == (1, {})


def test_members_are_awaited_until_the_deadline_and_sums_until_halfway_to_expiry(parent: RoundMachine) -> None:
    assert parent.awaited_until == PLAN.deadline
    parent.handle(commit("x"), PLAN.expires - 20_000)
    assert parent.awaited_until == PLAN.expires - 10_000


def test_child_that_owes_its_sum_in_two_rounds_is_no_longer_awaited(parent: RoundMachine) -> None:
    missing_sums = AbsenceTracker()
    for _ in range(2):
        machine = restarted(parent, missing_sums=missing_sums)
        machine.handle(commit("x"), T0)
        machine.handle(TimerFired(), machine.awaited_until)
    assert missing_sums.absent() == ["g-1"]


def test_parent_without_any_sum_still_reports_what_is_missing(parent: RoundMachine) -> None:
    parent.handle(commit("x", "y"), T0)
    reveal = only(ev.MakeReveal, parent.handle(TimerFired(), parent.awaited_until))
    assert (reveal.count, reveal.left_out) == (0, {"x": "g-1", "y": "g-2"})


@pytest.mark.parametrize(
    ("count", "left_out"),
    [(3, {}), (3, {"y": "g-y"}), (4, {"y": "g-y"}), (4, {"z": "g-2"}), (3, {"z": "g-2"}), (4, {"unknown": "g-y"})],
)
def test_child_may_leave_out_only_whole_sites_of_its_own_subtree(
    make: Make, count: int, left_out: dict[str, str]
) -> None:
    machine = make(gateways=("g-1", "g-2"))
    machine.handle(child("g-1", "x1", "x2", "y1", "y2"), T0)
    machine.handle(child("g-2", "z"), T0)
    final = commit("x1", "x2", "y1", "y2", "z")
    proposed(machine).handle(final, T0)
    lie = child_reveal("g-1", count, commit=final.header, left_out=left_out)
    assert rejection(machine, lie) is RejectReason.OUT_OF_RANGE
    machine.handle(child_reveal("g-1", 2, commit=final.header, left_out={"y": "g-y"}), T0)
    reveal = only(ev.MakeReveal, machine.handle(child_reveal("g-2", 1, commit=final.header), T0))
    assert (reveal.count, reveal.left_out) == (3, {"y": "g-y"})


def test_restarted_parent_relays_the_commit_only_to_children_that_owe_a_sum(parent: RoundMachine) -> None:
    assert restarted(parent).resume(T0) == []
    final = commit("x", "y")
    parent.handle(final, T0)
    parent.handle(child_reveal("g-1", 1, commit=final.header), T0)
    assert restarted(parent).resume(T0) == [ev.RelayCommit("g-2")]


def test_restarted_parent_accepts_a_missing_sum_and_reveals(parent: RoundMachine) -> None:
    final = commit("x")
    parent.handle(final, T0)
    reveal = only(ev.MakeReveal, restarted(parent).handle(child_reveal("g-1", 1, commit=final.header), T0))
    assert (reveal.count, reveal.left_out) == (1, {})


def test_restarted_parent_awaits_no_proposal_twice_and_sends_nothing_until_connected(make: Make) -> None:
    machine = make("a", gateways=("g-1",))
    machine.handle(child("g-1", "x"), T0)
    after = restarted(machine, devices="a", gateways=("g-1",))
    assert "MakeProposal" in kinds(after.handle(update("a"), T0))
    assert kinds(after.handle(MADE, T0)) == ["StoreProposal"]


def test_only_one_reveal_is_stored_and_a_repeated_commit_sends_it_again(make: Make) -> None:
    machine, final = proposed(make("a"), "a"), commit("a")
    machine.handle(final, T0)
    assert machine.handle(final, T0) == []
    assert machine.handle(revealed(commit()), T0) == []
    assert machine.handle(revealed(final), T0) == [ev.StoreReveal(b"reveal"), ev.SendReveal()]
    assert machine.handle(revealed(final), T0) == []
    assert machine.handle(final, T0) == [ev.SendReveal()]


def test_robust_reveal_has_the_work_of_reading_every_update_again(make: Make) -> None:
    machine = proposed(make(*"abc", plan=changed_plan(PLAN, robust=Robust.MEDIAN)), *"abc")
    assert only(ev.MakeReveal, machine.handle(commit(*"abc"), T0)).work == 3


def test_reconnect_sends_the_reveal_again_and_resets_the_backoff(make: Make) -> None:
    machine = proposed(make("a"), "a")
    machine.handle(commit("a"), T0)
    assert machine.handle(ev.UpstreamConnected(), T0) == []
    machine.handle(revealed(commit("a")), T0)
    assert machine.handle(ev.UpstreamConnected(), T0) == [ev.SendReveal()]
    assert machine.next_deadline() == T0 + FIRST_RETRY_DELAY_MS


def test_incomplete_upload_resumes_after_what_the_tier_above_holds(make: Make) -> None:
    incomplete = replace(receipt("proposal", RejectReason.INCOMPLETE), held=7)
    assert proposed(make("a"), "a").handle(incomplete, T0) == [ev.ResumeUpload(7)]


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


def test_outcomes_without_silent_devices_list_only_those_that_answered(make: Make) -> None:
    machine = make("a", "b", "c")
    machine.handle(update("a"), T0)
    machine.handle(declined("b", "busy"), T0)
    assert machine.outcomes(with_silent=False) == {
        "a": (DeviceOutcome.ACCEPTED, ""),
        "b": (DeviceOutcome.DECLINED, "busy"),
    }


def test_update_excluded_by_the_commit_has_the_outcome_left_out(make: Make) -> None:
    machine = proposed(make(*"abc"), *"abc")
    machine.handle(replace(commit("a"), excluded={update("b").header.hex(): "revoked"}), T0)
    assert machine.outcomes()["a"] == (DeviceOutcome.ACCEPTED, "")
    assert machine.outcomes()["b"] == (DeviceOutcome.LEFT_OUT, "revoked")
    assert machine.outcomes()["c"] == (DeviceOutcome.LEFT_OUT, "not_proposed")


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


def test_late_starts_count_whole_seconds_from_the_plans_opening(make: Make) -> None:
    machine = make("a")
    for name, wait in {"b": 4_999, "c": 5_000, "d": 7_900}.items():
        machine.handle(ev.MemberChanged(kind=MemberKind.DEVICE, member=name, state=MemberState.READY), T0 + wait)
    assert proposed(machine, *"abcd", now=T0 + 9_000).late_starts() == {"c": 5, "d": 7}


@pytest.mark.parametrize(("cohort", "wanted"), [(2, 3), (4, 4), (9, 5)])
def test_devices_that_are_away_are_wanted_only_to_fill_the_cohort(make: Make, cohort: int, wanted: int) -> None:
    empty = make(plan=masked_plan(2.0, minimum_cohort=cohort))
    machine = restarted(empty, devices="abc", delayed="c", away={"d": False, "e": False})
    assert machine.devices.get("c").is_delayed
    machine.handle(update("a"), T0)
    assert machine.expected_answers == wanted


def test_decline_fails_the_cohort_only_if_another_device_has_trained(make: Make) -> None:
    machine = make(*"abc", plan=MASKED)
    machine.handle(declined("a"), T0)
    assert machine.failed == {"b", "c"}
    machine.handle(update("b"), T0)
    assert machine.failed == {"a", "c"}


def test_restart_leaves_stragglers_their_time_if_the_plan_sets_none(make: Make) -> None:
    before = make(*"abc", plan=FLEET.plan(1, quorum=0.3)[0])
    before.handle(update("a"), T0 + 3_000)
    stored = replace(before.record, accepted=dict(before.record.accepted))
    after = RoundMachine(stored, FLEET.ring, before.context, devices="abc", gateways=(), now=T0 + 4_000)
    assert after.next_deadline() == T0 + 12_000
    after.handle(update("b"), T0 + 4_050)
    assert after.next_deadline() == T0 + 12_100
