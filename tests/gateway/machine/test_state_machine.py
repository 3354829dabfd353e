"""The gateway's machine: which plan opens a round, and for which members the round waits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.round_events import (
    FLEET,
    commit,
    declined,
    kinds,
    name_of,
    only,
    update,
)
from fleetfed_testing.signed_fleet import T0

from fleetfed.gateway import events as ev
from fleetfed.gateway.machine.round_state import (
    GatewayContext,
    RoundMachine,
)
from fleetfed.gateway.machine.state_machine import GatewayMachine, GatewayState
from fleetfed.gateway.members.device_count import DEVICE_COUNT_DELAY_MS, DEVICE_COUNT_MIN_INTERVAL_MS
from fleetfed.gateway.members.liveness_check import LIVENESS_TIMEOUT_MS
from fleetfed.gateway.round.closing import site_deadline
from fleetfed.gateway.round.saved_round import RoundState, SavedRound
from fleetfed.gateway.storage.journal import Journal, round_rows
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.system.on_demand import Workload
from fleetfed.shared.wire.devices import DeviceOutcome
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import MemberState, Presence, Training
from fleetfed.shared.wire.results import Results, pack_ids
from fleetfed.shared.wire.selection import is_selected, split_fraction
from fleetfed.shared.wire.topics import MemberKind


def gateway() -> GatewayMachine:
    return GatewayMachine("north", GatewayContext(gateway="g", direct=True))


def plan_event(round: int, **changes: Any) -> ev.UpstreamPlanArrived:
    plan, message = FLEET.plan(round, **changes)
    return ev.UpstreamPlanArrived(plan=plan, hash=message.header.hash, raw=message.encode())


def served(version: int = 1) -> ev.ModelServed:
    return ev.ModelServed(version=version, sha256=FLEET.model(version)[0].sha256, sizes=FLEET.sizes)


def test_a_plan_waits_for_its_model() -> None:
    machine = gateway()
    event = plan_event(1)
    assert machine.handle(event, T0) == []
    assert machine.state is GatewayState.WAITING
    instructions = machine.handle(served(), T0)
    assert instructions == [
        ev.StoreRound(round=1, hash=event.hash, raw=event.raw, sizes=FLEET.sizes),
        ev.RelayPlan(event.raw),
    ]
    machine.validate()


@pytest.mark.parametrize("plan_first", [False, True])
def test_a_round_waits_for_sleeping_members_whenever_their_presence_arrives(plan_first: bool) -> None:
    machine, plan = gateway(), plan_event(1)
    asleep = Presence(state=MemberState.SLEEPING, session=1)
    presences = [
        ev.PresenceArrived(kind=MemberKind.DEVICE, member="d", presence=asleep),
        ev.PresenceArrived(kind=MemberKind.GATEWAY, member="below", presence=asleep),
    ]
    arrivals: list[ev.Event] = [served(), plan, *presences] if plan_first else [served(), *presences, plan]
    for event in arrivals:
        machine.handle(event, T0)
    assert machine.round is not None
    assert machine.round.awaited == {"d", "below"}
    assert (machine.round.next_deadline() or 0) > plan.plan.deadline, "the gateway below closes first"


def test_a_gateway_has_work_until_its_proposal_is_answered_or_the_plan_expires() -> None:
    machine, event = gateway(), plan_event(1)
    assert machine.workload(T0) is Workload.NONE
    machine.handle(event, T0)
    assert machine.workload(T0) is Workload.BUSY
    machine.handle(served(), T0)
    assert "MakeProposal" in kinds(machine.handle(TimerFired(), event.plan.deadline))
    assert machine.workload(event.plan.expires - 1) is Workload.BUSY
    assert machine.workload(event.plan.expires) is Workload.NONE


def test_a_later_plan_ends_the_round() -> None:
    machine = gateway()
    machine.handle(served(), T0)
    first = plan_event(1)
    machine.handle(first, T0)
    instructions = machine.handle(plan_event(2), T0)
    assert kinds(instructions) == ["ForgetRound", "StoreRound", "RelayPlan"]
    assert machine.previous.hash == first.hash
    machine.validate()


@pytest.mark.parametrize(("before_deadline_ms", "outcome"), [(1, DeviceOutcome.NONE), (0, DeviceOutcome.SILENT)])
def test_aborted_round_lists_a_device_as_silent_only_if_its_deadline_has_passed(
    before_deadline_ms: int, outcome: DeviceOutcome
) -> None:
    machine = gateway()
    machine.handle(served(), T0)
    ready = Presence(state=MemberState.READY, session=1)
    machine.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member="d", presence=ready), T0)
    machine.listing.take_outcomes(plan_event(1).plan, {"d": (DeviceOutcome.ACCEPTED, "")}, T0)
    event = plan_event(2)
    machine.handle(event, T0)
    assert machine.round is not None
    now = machine.round.deadline - before_deadline_ms
    machine.handle(ev.RoundEndArrived(round=2, plan=event.hash, raw=b"end"), now)
    assert [(device.round, device.outcome) for device in machine.listing.build(now).devices] == [(2, outcome)]


def test_duplicate_plan_and_round_end_messages_are_ignored() -> None:
    machine = gateway()
    machine.handle(served(), T0)
    event = plan_event(1)
    machine.handle(event, T0)
    assert machine.handle(event, T0) == []
    end = ev.RoundEndArrived(round=1, plan=event.hash, raw=b"end")
    assert kinds(machine.handle(end, T0)) == ["ForgetRound", "RelayPlan"]
    assert machine.handle(end, T0) == []
    assert machine.handle(event, T0) == []
    assert machine.state is GatewayState.IDLE


@pytest.mark.parametrize(
    ("training", "awaited"),
    [(Training(seconds=2.0), False), (Training(live_statistics=False), False), (Training(epochs=2), True)],
)
def test_absent_devices_are_awaited_again_only_if_the_training_work_changes(training: Training, awaited: bool) -> None:
    machine = gateway()
    machine.handle(served(), T0)
    for device in ("silent", "b", "c"):
        ready = Presence(state=MemberState.READY, session=1)
        machine.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member=device, presence=ready), T0)
    machine.handle(plan_event(1), T0)
    absences = machine.members.absences[MemberKind.DEVICE]
    while absences.awaits("silent"):
        absences.record_round(answered={"b", "c"}, silent={"silent"}, missed={"silent"})
    event = plan_event(2)
    machine.handle(replace(event, plan=changed_plan(event.plan, training=training)), T0)
    assert machine.round is not None
    assert ("silent" in machine.round.awaited) is awaited


def test_an_expired_plan_is_not_opened() -> None:
    machine = gateway()
    machine.handle(served(), T0)
    event = plan_event(1)
    assert only(ev.CountRejection, machine.handle(event, event.plan.expires)).reason is RejectReason.EXPIRED
    assert machine.state is GatewayState.IDLE


def test_a_plan_whose_model_comes_after_its_expiry_is_not_opened() -> None:
    machine = gateway()
    event = plan_event(1)
    machine.handle(event, T0)
    assert only(ev.CountRejection, machine.handle(served(), event.plan.expires)).reason is RejectReason.EXPIRED
    assert machine.state is GatewayState.IDLE


def test_a_plan_for_another_file_of_the_version_is_rejected() -> None:
    machine = gateway()
    machine.handle(served(), T0)
    assert (
        only(ev.CountRejection, machine.handle(plan_event(1, model_sha256=bytes(32)), T0)).reason
        is RejectReason.WRONG_MODEL
    )


def test_an_update_decoded_after_its_round_ended_is_late_even_if_another_is_open() -> None:
    machine = gateway()
    machine.handle(served(), T0)
    first = plan_event(1)
    machine.handle(first, T0)
    machine.handle(plan_event(2), T0)
    assert only(ev.Reject, machine.handle(update("a", plan=first.hash), T0)).reason is RejectReason.LATE


def test_presence_changes_are_batched_into_one_device_count() -> None:
    machine = gateway()
    machine.handle(ev.UpstreamConnected(), T0)
    for number in range(5):
        event = ev.PresenceArrived(
            kind=MemberKind.DEVICE, member=f"d{number}", presence=Presence(state=MemberState.READY, session=1)
        )
        machine.handle(event, T0)
    assert machine.next_deadline() == T0 + DEVICE_COUNT_DELAY_MS
    sent = only(ev.PublishDeviceCount, machine.handle(TimerFired(), T0 + DEVICE_COUNT_DELAY_MS))
    assert (sent.device_count.devices, sent.device_count.ready) == (5, 5)
    machine.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member="d0", presence=None), T0 + 200)
    listed = only(ev.PublishDevices, machine.handle(TimerFired(), T0 + 1_000))
    assert [device.id for device in listed.devices.devices] == ["d1", "d2", "d3", "d4"]
    assert machine.next_deadline() == T0 + DEVICE_COUNT_DELAY_MS + DEVICE_COUNT_MIN_INTERVAL_MS


def there(member: str, *, kind: MemberKind = MemberKind.DEVICE) -> ev.PresenceArrived:
    """Return the presence of a ready member with the certificate of its updates."""
    presence = Presence(state=MemberState.READY, session=1, serial=update(member).serial)
    return ev.PresenceArrived(kind=kind, member=member, presence=presence)


def revoke(*members: str) -> ev.RevocationsChanged:
    return ev.RevocationsChanged(serials=frozenset(update(member).serial for member in members))


def with_round(*devices: str, gateways: tuple[str, ...] = ()) -> tuple[GatewayMachine, RoundMachine, Digest]:
    """Return a machine with these members, and the round that it opened for them."""
    machine, event = gateway(), plan_event(1)
    machine.handle(ev.UpstreamConnected(), T0)
    machine.handle(ev.SiteConnected(T0), T0)
    machine.handle(served(), T0)
    for kind, names in ((MemberKind.DEVICE, devices), (MemberKind.GATEWAY, gateways)):
        for name in names:
            machine.handle(there(name, kind=kind), T0)
    machine.handle(event, T0)
    assert machine.round is not None
    return machine, machine.round, event.hash


def test_round_closes_when_all_awaited_members_are_revoked() -> None:
    machine, rnd, plan = with_round("a", "b", "c", gateways=("g-1",))
    machine.handle(update("a", plan=plan), T0)
    assert kinds(machine.handle(revoke("b"), T0)) == ["TellRevoked"]
    assert rnd.devices.expected() == {"a", "c"}
    instructions = machine.handle(revoke("b", "c", "g-1"), T0)
    assert kinds(instructions) == ["TellRevoked", "MakeProposal"]
    assert (rnd.devices.expected(), rnd.gateways.expected()) == ({"a"}, set())
    machine.validate()
    sent = only(ev.PublishDeviceCount, machine.handle(TimerFired(), T0 + DEVICE_COUNT_DELAY_MS))
    assert (
        sent.device_count.devices,
        sent.device_count.ready,
        sent.device_count.answered,
        sent.device_count.expected,
    ) == (1, 1, 1, 1)


def test_a_revoked_device_that_has_answered_stays_expected_and_its_update_is_not_proposed() -> None:
    machine, rnd, plan = with_round("a", "b")
    machine.handle(update("a", plan=plan), T0)
    assert kinds(machine.handle(revoke("a"), T0)) == ["TellRevoked"], "the other is still awaited"
    assert rnd.devices.expected() == {"a", "b"}
    assert kinds(machine.handle(update("b", plan=plan), T0))[-2:] == ["DropUpdates", "MakeProposal"]
    assert list(rnd.record.own_part()) == [name_of("b/0")]
    machine.validate()


def test_member_announcing_an_already_revoked_certificate_is_not_awaited() -> None:
    machine, rnd, plan = with_round("a")
    machine.handle(revoke("b", "c"), T0)
    machine.handle(there("b"), T0)
    machine.handle(there("c", kind=MemberKind.GATEWAY), T0)
    assert (rnd.devices.expected(), rnd.gateways.expected()) == ({"a"}, set())
    assert kinds(machine.handle(update("a", plan=plan), T0))[-1] == "MakeProposal"
    # Nor in the next round.
    machine.handle(there("b"), T0)
    machine.handle(plan_event(2), T0)
    assert machine.round is not None
    assert (machine.round.devices.expected(), machine.round.gateways.expected()) == ({"a"}, set())
    machine.validate()


def test_site_with_only_revoked_devices_sends_an_empty_proposal_immediately() -> None:
    machine, rnd, _ = with_round("a", "b")
    assert kinds(machine.handle(revoke("a", "b"), T0)) == ["TellRevoked", "TellRevoked", "MakeProposal"]
    assert (rnd.contributors, rnd.devices.expected()) == (0, set())


def closed_above(plan: ev.UpstreamPlanArrived) -> ev.UpstreamResultsArrived:
    return ev.UpstreamResultsArrived(results=Results(closed=pack_ids([plan.hash])))


def test_round_already_closed_upstream_is_not_opened() -> None:
    machine, plan = gateway(), plan_event(1)
    machine.handle(served(), T0)
    machine.handle(closed_above(plan), T0)
    instructions = machine.handle(plan, T0)
    # Nobody at the site trains for it, and gateways further below learn the same.
    assert instructions[0] == ev.PublishResults(Results(closed=pack_ids([plan.hash])))
    assert only(ev.CountRejection, instructions[1:]).reason is RejectReason.LATE
    assert machine.state is GatewayState.IDLE
    assert kinds(machine.handle(plan_event(2), T0)) == ["StoreRound", "RelayPlan"]
    machine.validate()


def test_plan_waiting_for_its_model_is_dropped_when_upstream_closes_the_round() -> None:
    machine, plan = gateway(), plan_event(1)
    machine.handle(plan, T0)
    assert kinds(machine.handle(closed_above(plan), T0)) == ["PublishResults", "CountRejection"]
    assert machine.handle(served(), T0) == []
    machine.validate()


def test_updates_are_rejected_as_late_after_upstream_closes_the_round() -> None:
    machine, rnd, _ = with_round("d-0", "d-1")
    machine.handle(update("d-0", plan=rnd.record.hash), T0)
    closed = ev.UpstreamResultsArrived(results=Results(closed=pack_ids([rnd.record.hash])))
    assert kinds(machine.handle(closed, T0)) == ["MakeProposal", "PublishResults"]
    late = machine.handle(update("d-1", plan=rnd.record.hash), T0)
    assert [each.reason for each in late if isinstance(each, ev.Reject)] == [RejectReason.LATE]
    machine.validate()


def test_round_closure_is_announced_once_when_a_child_gateway_arrives_late() -> None:
    machine, rnd, _ = with_round("d-0")
    assert kinds(machine.handle(update("d-0", plan=rnd.record.hash), T0)) == ["StoreUpdate", "MakeProposal"]
    told = ev.PublishResults(Results(closed=pack_ids([rnd.record.hash])))
    assert told in machine.handle(there("g-low", kind=MemberKind.GATEWAY), T0)
    assert told not in machine.handle(there("g-other", kind=MemberKind.GATEWAY), T0)


def test_gateway_with_a_lost_journal_rejects_updates_for_a_committed_round() -> None:
    machine, plan = gateway(), plan_event(1)
    ours = replace(commit("d-0", gateway="g"), plan=plan.hash)
    machine.handle(plan, T0)
    # The coordinator reminds it of the commit before the model, which it lost as well, is here.
    assert machine.handle(ours, T0) == []
    assert kinds(machine.handle(served(), T0)) == ["StoreRound", "MakeRejection", "CountRejection"]
    made = ev.RevealMade(plan=plan.hash, commit=ours.header, message_id=name_of("rejection"), raw=b"")
    assert kinds(machine.handle(made, T0)) == ["StoreRejection"]
    late = machine.handle(update("d-1", plan=plan.hash), T0)
    assert [each.reason for each in late if isinstance(each, ev.Reject)] == [RejectReason.LATE]
    machine.validate()


class Site:
    """A gateway whose members answer five seconds after each round opens, on a clock of its own.

    Args:
        devices, gateways: its members, all of which are ready.
        plan: changes to every plan.
    """

    def __init__(self, *devices: str, gateways: tuple[str, ...] = (), **plan: Any) -> None:
        self.machine = gateway()
        self.now = T0
        self.number = 0
        self.plan = plan
        for event in (ev.UpstreamConnected(), ev.SiteConnected(T0), served()):
            self.machine.handle(event, T0)
        for name in devices:
            self.say(name, MemberState.READY)
        for name in gateways:
            self.say(name, MemberState.READY, kind=MemberKind.GATEWAY)

    def say(self, member: str, state: MemberState, *, kind: MemberKind = MemberKind.DEVICE, session: int = 1) -> None:
        presence = Presence(state=state, session=session)
        self.machine.handle(ev.PresenceArrived(kind=kind, member=member, presence=presence), self.now)

    def round(self, *answer: str, meanwhile: Callable[[], object] = lambda: None) -> float:
        """Run a round in which these members answer; return the seconds until it closed here."""
        self.number += 1
        ahead = self.now - FLEET.now
        event = plan_event(self.number, opened=self.now, deadline=ahead + 60_000, expires=ahead + 120_000, **self.plan)
        self.machine.handle(event, self.now)
        rnd, began = self.machine.round, self.now
        assert rnd is not None
        meanwhile()
        self.now += 5_000
        for name in answer:
            proposal = ev.ChildProposalArrived(
                member=name,
                plan=event.hash,
                message_id=name_of(name),
                header=event.hash,
                members={},
                declined={},
                rejected={},
                raw=b"",
            )
            self.machine.handle(proposal if name.startswith("g-") else update(name, plan=event.hash), self.now)
        while rnd.state is RoundState.OPEN:
            deadline = self.machine.next_deadline()
            assert deadline is not None
            self.now = max(self.now, deadline)
            self.machine.handle(TimerFired(), self.now)
        self.machine.validate()
        return (self.now - began) / 1000


TEN = tuple(f"d-{number}" for number in range(10))


def long_rounds(site: Site, *answer: str, rounds: int = 32) -> list[int]:
    """Return the rounds, counted from 1, that were open until their deadline."""
    return [number for number in range(1, rounds + 1) if site.round(*answer) > 10]


def test_sleeping_and_unresponsive_devices_delay_only_6_of_32_rounds() -> None:
    site = Site(*TEN)
    site.say("d-8", MemberState.SLEEPING)
    assert long_rounds(site, *TEN[:8]) == [1, 2, 4, 8, 16, 32]


def test_unresponsive_child_gateway_delays_only_6_of_32_rounds() -> None:
    assert long_rounds(Site("a", gateways=("g-1", "g-2")), "a", "g-1") == [1, 2, 4, 8, 16, 32]


def test_changed_epochs_make_one_round_await_absent_devices_again() -> None:
    site = Site(*TEN)
    assert long_rounds(site, *TEN[:9], rounds=5) == [1, 2, 4]
    site.plan["training"] = Training(live_statistics=False)
    assert site.round(*TEN[:9]) == 5
    site.plan["training"] = Training(epochs=2)
    assert site.round(*TEN[:9]) == 60
    assert site.round(*TEN[:9]) == 5


def test_device_count_lists_awaited_and_absent_members() -> None:
    site = Site("a", "b", "c", "d", "e")
    long_rounds(site, "a", "b", "c", "d", rounds=2)
    seen: list[Any] = []

    def look() -> None:
        sent = site.machine.handle(TimerFired(), site.now + 2 * DEVICE_COUNT_MIN_INTERVAL_MS)
        seen.extend(each.device_count for each in sent if isinstance(each, ev.PublishDeviceCount))

    site.round("a", "b", "c", "d", meanwhile=look)
    (device_count,) = seen
    deadline = site.now - 5_000 + 60_000
    expected = [("a", deadline), ("b", deadline), ("c", deadline), ("d", deadline), ("e", 0)]
    assert [(each.member, each.until) for each in device_count.missing] == expected
    assert {each.site for each in device_count.missing} == {"north"}


def test_a_device_that_was_absent_is_awaited_again_once_it_answers() -> None:
    site = Site(*TEN)
    long_rounds(site, *TEN[:9], rounds=20)
    assert site.round("d-9", *TEN[:9]) == 5
    assert site.round(*TEN[:9]) == 60


def test_a_device_that_comes_back_is_awaited_in_the_same_round() -> None:
    site = Site(*TEN)
    site.say("d-9", MemberState.SLEEPING)
    long_rounds(site, *TEN[:9], rounds=20)
    assert site.round(*TEN, meanwhile=lambda: site.say("d-9", MemberState.READY, session=2)) == 5
    assert site.machine.round is not None
    assert site.machine.round.answered == 10


@pytest.mark.long_cases
@pytest.mark.parametrize("goodbye", [MemberState.LOST, MemberState.DISCONNECTED, None])
def test_device_in_a_restart_loop_delays_at_most_7_of_32_rounds(goodbye: MemberState | None) -> None:
    site, session = Site(*TEN), 1

    def restart() -> None:
        nonlocal session
        if goodbye is None:
            site.machine.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member="d-9", presence=None), site.now)
        else:
            site.say("d-9", goodbye, session=session)
        session += 1
        site.say("d-9", MemberState.READY, session=session)

    assert sum(site.round(*TEN[:9], meanwhile=restart) > 10 for _ in range(32)) <= 7


def test_a_device_that_leaves_just_before_the_deadline_has_missed_the_round() -> None:
    site = Site(*TEN)
    for number in range(1, 9):
        site.say("d-9", MemberState.READY, session=number)
        site.round(*TEN[:9], meanwhile=partial(site.say, "d-9", MemberState.DISCONNECTED, session=number))
    site.say("d-9", MemberState.READY, session=9)
    assert site.round(*TEN[:9]) == 5


def test_straggler_cut_off_by_the_quorum_is_not_marked_absent() -> None:
    site = Site(*TEN, quorum=0.8)
    for _ in range(9):
        site.round(*TEN[:8])
    assert site.machine.round is not None
    assert len(site.machine.round.devices.expected()) == 10, "else the quorum would shrink with every round"


def test_absent_devices_may_complete_a_masked_sum_that_has_too_few_members() -> None:
    site = Site(*TEN[:6], secure=FLEET.secure(minimum_cohort=5))
    long_rounds(site, *TEN[:5], rounds=5)
    assert site.round(*TEN[:5]) == 5, "enough members"
    assert site.round(*TEN[:3]) == 60, "two more are awaited"


def test_site_larger_than_the_cohort_gets_a_persisted_selection_fraction(tmp_path: Path) -> None:
    site, event = Site(*TEN), plan_event(1, cohort=4)
    out = site.machine.handle(event, T0)
    signed, fraction, _ = split_fraction(next(each.raw for each in out if isinstance(each, ev.RelayPlan)))
    assert signed == event.raw
    assert site.machine.round is not None
    assert site.machine.round.devices.expected() == {name for name in TEN if is_selected(event.hash, name, fraction)}
    assert len(site.machine.round.devices.expected()) == 4
    journal = Journal(tmp_path / "journal.db")
    journal.write(round_rows(next(each for each in out if isinstance(each, ev.StoreRound))))
    record = journal.load().record
    journal.close()
    assert record is not None
    assert record.plan == site.machine.round.record.plan


def test_round_is_announced_closed_when_late_joiners_fill_the_cohort() -> None:
    site, event = Site("d-0"), plan_event(1, cohort=2)
    site.machine.handle(event, T0)
    for name in TEN:
        site.say(name, MemberState.READY)
    site.machine.handle(update("d-1", plan=event.hash), T0)
    out = site.machine.handle(update("d-2", plan=event.hash), T0)
    assert ev.PublishResults(Results(closed=event.hash[:8])) in out


def test_the_diagrams_show_every_state() -> None:
    assert all(state in RoundMachine.diagram() for state in RoundState)
    assert all(state in GatewayMachine.diagram() for state in GatewayState)


def test_after_a_power_cut_the_round_waits_for_devices_that_start_more_slowly(tmp_path: Path) -> None:
    """After the broker lost their presence, the journal still has the awaited members."""
    before = gateway()
    for name in ("d-1", "d-2"):
        ready = Presence(state=MemberState.READY, session=1)
        before.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member=name, presence=ready), T0)
    before.handle(served(), T0)
    store = next(each for each in before.handle(plan_event(1), T0) if isinstance(each, ev.StoreRound))
    journal = Journal(tmp_path / "journal.db")
    journal.write(round_rows(store))
    record = journal.load().record
    journal.close()
    assert record is not None
    assert before.round is not None
    after = gateway()
    restored = after.restore(record, before.round.ring, T0 + 1_000)
    assert restored.devices.expected() == {"d-1", "d-2"}
    assert restored.next_deadline() == record.plan.deadline


def test_restored_round_outlasts_the_gateways_below_before_their_presence_arrives() -> None:
    machine, event = gateway(), plan_event(1, tiers=3)
    record = SavedRound(plan=event.plan, hash=event.hash, gateways=frozenset({"below"}))
    machine.restore(record, FLEET.ring, event.plan.deadline)
    assert "MakeProposal" not in kinds(machine.handle(TimerFired(), site_deadline(event.plan, 1) + 1))


def test_restored_round_stops_waiting_for_a_device_that_was_revoked_meanwhile() -> None:
    machine, event = gateway(), plan_event(1)
    machine.handle(ev.RevocationsChanged(serials=frozenset({7})), T0)
    restored = machine.restore(SavedRound(plan=event.plan, hash=event.hash, devices=frozenset("ab")), FLEET.ring, T0)
    retained = Presence(state=MemberState.READY, session=1, serial=7)
    machine.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member="b", presence=retained), T0)
    assert restored.awaited == {"a"}


def test_device_count_is_not_scheduled_while_upstream_is_disconnected() -> None:
    machine = GatewayMachine("north", GatewayContext(gateway="g-north", direct=True))
    machine.handle(ev.UpstreamConnected(), T0)
    machine.handle(ev.UpstreamLost(), T0 + 1)
    ready = ev.PresenceArrived(
        kind=MemberKind.DEVICE, member="d-1", presence=Presence(state=MemberState.READY, session=1)
    )
    machine.handle(ready, T0 + 2)
    assert machine.next_deadline() is None, "its timer would fire forever"
    machine.handle(ev.UpstreamConnected(), T0 + 3)
    assert machine.next_deadline() == T0 + 3 + DEVICE_COUNT_DELAY_MS


def test_site_below_the_cohort_invites_nobody_and_relays_the_plan_for_gateways_below() -> None:
    event = plan_event(1, secure=FLEET.secure(minimum_cohort=5))
    out = Site(*TEN[:4]).machine.handle(event, T0)
    assert kinds(out) == ["StoreRound", "RelayPlan", "MakeProposal"]
    (relayed,) = (each.raw for each in out if isinstance(each, ev.RelayPlan))
    assert split_fraction(relayed) == (event.raw, 1, 0)
    assert ev.RelayPlan(event.raw) in Site(*TEN[:5]).machine.handle(replace(event, raw=relayed), T0)


def test_gateway_that_just_started_waits_for_presence_before_it_invites_nobody() -> None:
    site, event = Site(), plan_event(1, secure=FLEET.secure(minimum_cohort=5))
    site.machine.handle(ev.SiteConnected(T0 + 50), T0)
    assert site.machine.handle(event, T0) == []
    for name in TEN:
        site.say(name, MemberState.READY)
    assert site.machine.next_deadline() == T0 + 50
    assert ev.RelayPlan(event.raw) in site.machine.handle(TimerFired(), T0 + 50)


@pytest.mark.parametrize(
    ("fifth", "wasted"), [("lost", [1, 2]), ("silent", [1, 2, 4, 8]), ("declines", [1, 2, 4, 8]), ("same owner", [1])]
)
def test_site_whose_sums_keep_falling_short_stops_inviting_its_devices(fifth: str, wasted: list[int]) -> None:
    owners = 2 if fifth == "same owner" else 1
    site, invited = Site(*TEN[:5], secure=FLEET.secure(minimum_cohort=5, minimum_owners=owners)), []
    if fifth == "lost":
        site.say(TEN[4], MemberState.LOST)

    def answer() -> None:
        rnd = site.machine.round
        assert rnd is not None
        if rnd.devices.expected():
            invited.append(site.number)
        if fifth == "declines":
            site.machine.handle(replace(declined(TEN[4]), plan=rnd.record.hash), site.now)

    for _ in range(10):
        site.round(*TEN[: 3 + owners], meanwhile=answer)
    assert invited == wasted


def test_device_that_went_off_with_the_broker_becomes_lost() -> None:
    site = Site("back", "off")
    site.say("asleep", MemberState.SLEEPING)
    site.machine.handle(ev.SiteInterrupted(T0), T0)
    site.machine.handle(ev.SiteAnnounced(), T0)
    site.say("back", MemberState.READY)
    # The broker has loaded these from an old save.
    for name, state in (("off", MemberState.READY), ("gone", MemberState.READY), ("stopped", MemberState.NOT_READY)):
        saved = Presence(state=state, session=1)
        site.machine.handle(ev.PresenceArrived(kind=MemberKind.DEVICE, member=name, presence=saved, live=False), T0)
    site.machine.handle(TimerFired(), T0 + LIVENESS_TIMEOUT_MS - 1)
    assert site.machine.next_deadline() == T0 + LIVENESS_TIMEOUT_MS
    site.machine.handle(TimerFired(), T0 + LIVENESS_TIMEOUT_MS)
    assert {name for name, each in site.machine.members.devices() if each.state is MemberState.LOST} == {"off", "gone"}


def test_no_device_becomes_lost_while_the_gateway_cannot_hear_it() -> None:
    site = Site("d-1")
    site.machine.handle(ev.SiteAnnounced(), T0)
    site.machine.handle(ev.SiteInterrupted(T0), T0)
    site.machine.handle(TimerFired(), T0 + LIVENESS_TIMEOUT_MS)
    assert site.machine.members.state(MemberKind.DEVICE, "d-1") is MemberState.READY


def test_progress_includes_the_lost_devices_that_the_cohort_needs() -> None:
    site = Site(*TEN)
    for name in TEN[1:]:
        site.say(name, MemberState.LOST)
    site.machine.handle(plan_event(1, secure=FLEET.secure(minimum_cohort=5)), T0)
    assert site.machine.round is not None
    assert site.machine.round.expected_answers == 5
