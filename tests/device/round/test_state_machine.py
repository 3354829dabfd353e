"""The device's machine, without I/O; its invariants are checked after every event."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from fleetfed_testing.device_driver import UPDATE, Driver, answer, hash_of, held, kinds, plan, receipt, signed, trained
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round import events
from fleetfed.device.round.state_machine import (
    FIRST_RESEND_INTERVAL_MS,
    MAX_CLOCK_LAG_MS,
    MAX_RESEND_INTERVAL_MS,
    TOO_SLOW_MESSAGE,
    TRUST_METADATA_WAIT_MS,
    DeviceMachine,
    DeviceState,
)
from fleetfed.device.storage.records import AnswerKind, AnswerOutcome, DurableState
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import NO_MESSAGE_ID, DeclineReason, Eligibility, Outcome, RoundEnd, Training

# --- A round ----------------------------------------------------------------------------------------------------------


def test_round_proceeds_through_train_sign_send_and_settle(ready: Driver) -> None:
    """
    1. The plan comes and its model is here: train.
    2. Training is done: sign and store.
    3. It is durable: send.
    4. The receipt: settle, and be free.
    """
    assert ready.plan() == [events.Train(signed(), held(1))]
    assert ready.train() == [events.SignUpdate(signed(), UPDATE)]
    assert ready(events.AnswerStored(answer())) == [events.SendAnswer(answer())]
    assert ready.state is DeviceState.SENDING
    settled = dataclasses.replace(answer(), outcome=AnswerOutcome.ACCEPTED)
    assert ready(receipt()) == [events.SettleAnswer(settled), events.RecordRound(1, "accepted")]
    assert ready.machine.state is DeviceState.IDLE


def test_a_plan_is_answered_once(ready: Driver) -> None:
    ready.plan()
    assert ready.plan() == []
    ready.train_and_store()
    assert ready.plan() == []
    ready(receipt())
    assert ready.plan() == []
    assert ready(trained(1)) == []


def test_a_plan_is_answered_once_over_restarts() -> None:
    for outcome in AnswerOutcome:
        driver = Driver(DurableState(models=(held(1),), answer=answer(outcome=outcome)))
        driver(events.Connected())
        assert driver.plan() == []
        assert driver.state is (DeviceState.SENDING if outcome is AnswerOutcome.PENDING else DeviceState.IDLE)


def test_another_plan_of_an_answered_round_is_a_conflict(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    (rejection,) = ready(events.PlanArrived(SignedPlan(plan(nonce=b"n" * 16), Digest(b"x" * 32))))
    assert rejection.reason is RejectReason.CONFLICT
    (rejection,) = ready(events.PlanArrived(SignedPlan(plan(nonce=b"m" * 16), Digest(b"y" * 32))))
    assert rejection.reason is RejectReason.CONFLICT


def test_training_time_budget_subtracts_the_last_upload_duration(ready: Driver) -> None:
    given = Training(seconds=10.0)
    (train,) = ready.plan(1, training=given)
    assert train.time_limit_ms == 10_000
    ready.train()
    ready(events.AnswerStored(answer()))
    ready.now += 3_000
    ready(receipt())
    (train,) = ready.plan(2, training=given)
    assert train.time_limit_ms == 7_000, "the last update took three seconds to deliver"


def test_training_time_starts_after_a_rest_and_ends_by_the_deadline(ready: Driver) -> None:
    ready(events.ReadinessChanged(False))
    ready.plan(training=Training(seconds=10.0))
    ready.now += 20_000
    assert ready(events.ReadinessChanged(True))[0].time_limit_ms == 10_000
    ready(events.PauseChanged(True))
    ready.now = plan().deadline - 4000
    assert ready(events.PauseChanged(False))[0].time_limit_ms == 4000


def test_resting_device_defers_a_plan_until_it_is_ready(ready: Driver) -> None:
    assert ready(events.ReadinessChanged(False)) == []
    assert ready.plan() == []
    assert ready.state is DeviceState.WAITING
    assert ready.machine.next_deadline() == plan().deadline, "a time in the past would make the loop spin"
    assert ready(events.ReadinessChanged(True)) == [events.Train(signed(), held(1))]


def test_device_that_becomes_unready_during_training_sends_partial_work(ready: Driver) -> None:
    ready.plan()
    assert ready(events.ReadinessChanged(False)) == [events.FinishTraining()]
    assert ready.train() == [events.SignUpdate(signed(), UPDATE)]


def test_a_pause_discards_the_training_and_a_resume_repeats_it(ready: Driver) -> None:
    ready.plan()
    assert ready(events.PauseChanged(True)) == [events.CancelTraining()]
    assert ready.train() + ready(events.ReadinessChanged(True)) == []
    assert ready(events.PauseChanged(False)) == [events.Train(signed(), held(1))]


def test_paused_device_does_not_send_its_stored_update() -> None:
    driver = Driver(DurableState(models=(held(1),), answer=answer()))
    assert kinds(driver(events.PauseChanged(True))) == ["SettleAnswer", "AbandonSending", "RecordRound"]
    assert driver(events.Connected()) == [events.Announce()]
    assert kinds(driver(events.PauseChanged(False))) == ["AskForReceipt"]


def test_an_older_plan_is_rejected(ready: Driver) -> None:
    ready.plan(5)
    (rejection,) = ready.plan(4)
    assert rejection.reason is RejectReason.WRONG_ROUND
    assert ready.state is DeviceState.TRAINING


def test_quarantine_receipt_prevents_training_in_that_round(ready: Driver) -> None:
    def told(round_: int) -> events.ReceiptArrived:
        return receipt(reason=RejectReason.QUARANTINED, message_id=NO_MESSAGE_ID, header=signed(round_).hash)

    assert ready(told(1)) + ready.plan(1) == []
    assert kinds(ready.plan(2)) == ["Train"]
    assert ready(told(1)) == []
    assert kinds(ready(told(2))) == ["CancelTraining", "RecordRound"]


def test_unselected_device_ignores_the_plan_and_stays_idle(ready: Driver) -> None:
    assert ready.plan(eligibility=Eligibility(fraction=0.0)) == []
    assert ready.state is DeviceState.IDLE


_STALE = events.PlanVerdict(reason=RejectReason.STALE_TRUST, undecided=True)


def test_a_plan_waits_for_the_trust_metadata_that_may_allow_it(ready: Driver) -> None:
    arrived = events.PlanArrived(signed(), _STALE)
    assert ready(arrived, arrived) == []
    assert ready.state is DeviceState.WAITING
    assert ready(events.PlanArrived(signed())) == [events.Train(signed(), held(1))]


def test_a_plan_that_current_trust_metadata_forbids_is_declined(ready: Driver) -> None:
    ready(events.PlanArrived(signed(), _STALE))
    decided = dataclasses.replace(_STALE, undecided=False)
    assert kinds(ready(events.PlanArrived(signed(), decided))) == ["CountRejection", "SignDecline"]


def test_a_plan_does_not_wait_for_trust_metadata_forever(ready: Driver) -> None:
    began = ready.now
    ready(events.PlanArrived(signed(), _STALE))
    assert ready.machine.next_deadline() == began + TRUST_METADATA_WAIT_MS
    assert kinds(ready(TimerFired(), now=began + TRUST_METADATA_WAIT_MS)) == ["CountRejection", "SignDecline"]


def test_a_plan_waits_for_trust_metadata_as_long_as_the_link_is_busy(ready: Driver) -> None:
    ready(events.PlanArrived(signed(), _STALE))
    due = ready.now + TRUST_METADATA_WAIT_MS
    assert ready(events.LinkBusy(), TimerFired(), now=due) == []
    assert ready.state is DeviceState.WAITING


def test_plan_with_mismatched_labels_is_declined(ready: Driver) -> None:
    (store,) = ready.plan(eligibility=Eligibility(labels={"region": "north"}))
    assert isinstance(store, events.SignDecline)
    assert store.reason is DeclineReason.LABELS
    assert store.detail == "the round is for devices with region=north"
    declined = answer(kind=AnswerKind.DECLINE)
    assert ready(events.AnswerStored(declined)) == [events.SendAnswer(declined)]
    assert ready.state is DeviceState.IDLE
    assert events.SendAnswer(declined) in ready(events.Disconnected(), events.Connected())


def test_plan_with_matching_labels_starts_training() -> None:
    driver = Driver(DurableState(models=(held(1),)), labels={"region": "north", "more": "x"})
    assert kinds(driver.plan(eligibility=Eligibility(labels={"region": "north"}))) == ["Train"]


def test_training_that_fails_is_declined(ready: Driver) -> None:
    ready.plan()
    (store,) = ready(events.TrainingDeclined(signed(), DeclineReason.DIVERGED, "NaN"))
    assert store.reason is DeclineReason.DIVERGED
    ready(events.AnswerStored(answer(kind=AnswerKind.DECLINE)))
    assert ready.state is DeviceState.IDLE


def test_plan_that_opens_in_the_future_delays_training(ready: Driver) -> None:
    assert (
        ready.plan(opened=MAX_CLOCK_LAG_MS + 5000, deadline=MAX_CLOCK_LAG_MS + 9000, expires=MAX_CLOCK_LAG_MS + 9999)
        == []
    )
    assert ready.state is DeviceState.WAITING
    assert ready.machine.next_deadline() == 5000
    assert kinds(ready(TimerFired(), now=5000)) == ["Train"]


def test_device_with_a_slow_clock_starts_training_immediately(ready: Driver) -> None:
    assert kinds(ready.plan(opened=ready.now + 120_000, deadline=ready.now + 180_000)) == ["Train"]


def test_the_deadline_stops_training(ready: Driver) -> None:
    ready.plan()
    assert ready.machine.next_deadline() == 60_000
    assert ready(TimerFired(), now=60_000) == [
        events.CancelTraining(),
        events.RecordRound(1, "cancelled", TOO_SLOW_MESSAGE),
    ]
    assert ready(trained(1)) == []


def test_a_plan_after_its_deadline_is_missed(ready: Driver) -> None:
    ready.now = 60_000
    assert ready.plan() == [events.RecordRound(1, "missed")]


def test_a_later_plan_stops_training(ready: Driver) -> None:
    ready.plan(1)
    out = ready.plan(2)
    assert out == [
        events.CancelTraining(),
        events.RecordRound(1, "cancelled", TOO_SLOW_MESSAGE),
        events.Train(signed(2), held(1)),
    ]
    assert ready(trained(1)) == []


def test_the_end_of_the_round_stops_training(ready: Driver) -> None:
    ready.plan(3)
    assert ready(events.RoundEnded(RoundEnd(round=2, plan=hash_of(2), outcome=Outcome.COMMITTED))) == []
    out = ready(events.RoundEnded(RoundEnd(round=3, plan=hash_of(3), outcome=Outcome.ABORTED)))
    assert out == [events.CancelTraining(), events.RecordRound(3, "cancelled", TOO_SLOW_MESSAGE)]
    assert ready.plan(3) == []


# --- Models -----------------------------------------------------------------------------------------------------------


def test_a_plan_waits_for_its_model(new: Driver) -> None:
    new(events.Connected())
    assert new.plan() == []
    assert new.state is DeviceState.WAITING
    assert new(events.ModelInstalled((held(1),))) == [events.Train(signed(), held(1))]


def test_plan_for_the_previous_model_version_trains_on_that_version(ready: Driver) -> None:
    ready(events.ModelInstalled((held(2), held(1))))
    assert ready.plan(version=1) == [events.Train(signed(), held(1))]


def test_plan_for_an_unavailable_model_version_is_declined(ready: Driver) -> None:
    ready.plan(version=2)
    (decline,) = ready(events.ModelUnavailable(2, "large_step: too far"))
    assert (decline.reason, decline.detail) == (DeclineReason.NO_MODEL, "large_step: too far")
    ready(events.AnswerStored(answer(kind=AnswerKind.DECLINE, reason="no_model")))
    assert kinds(ready.plan(2, version=2)) == ["SignDecline"]
    ready(events.AnswerStored(answer(2, kind=AnswerKind.DECLINE, reason="no_model")))
    assert kinds(ready.plan(3, version=1)) == ["Train"]


# --- Sending ----------------------------------------------------------------------------------------------------------


def test_small_answer_polls_for_a_receipt_with_backoff_and_is_resent_on_connect(ready: Driver) -> None:
    ready.plan(expires=10_000_000, deadline=10_000_000)
    ready(trained(1))
    kept = answer(expires=10_000_000)
    assert ready(events.AnswerStored(kept)) == [events.SendAnswer(kept)]
    waits = []
    for _ in range(9):
        deadline = ready.machine.next_deadline()
        assert deadline is not None
        waits.append(deadline - ready.now)
        assert ready(TimerFired(), now=deadline) == [events.AskForReceipt(kept)]
    assert waits[0] == FIRST_RESEND_INTERVAL_MS
    assert waits == sorted(waits)
    assert waits[-1] == MAX_RESEND_INTERVAL_MS
    ready(events.Disconnected())
    assert ready.machine.next_deadline() == 10_000_000
    assert ready(events.Connected()) == [events.Announce(), events.SendAnswer(kept)]


def test_pending_answer_is_resent_when_the_gateway_announces_itself(ready: Driver) -> None:
    assert ready(events.NodeReady(False)) == [events.Announce()]
    ready.plan()
    ready.train_and_store()
    assert ready(events.NodeReady(False)) == [events.Announce(), events.SendAnswer(answer())]


def test_retained_gateway_presence_after_connect_causes_no_second_resend(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    assert events.SendAnswer(answer()) in ready(events.Disconnected(), events.Connected())
    assert ready(events.NodeReady(True)) == []


def test_a_rejection_is_settled_with_its_reason(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    settle, abandon, record = ready(receipt(reason=RejectReason.LATE))
    assert settle.answer.outcome is AnswerOutcome.REJECTED
    assert settle.answer.reason == "late"
    assert isinstance(abandon, events.AbandonSending)
    assert record == events.RecordRound(1, "rejected:late")


def test_overloaded_receipt_causes_a_later_retry(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    assert ready(receipt(reason=RejectReason.OVERLOADED)) == []
    deadline = ready.machine.next_deadline()
    assert ready.state is DeviceState.SENDING
    assert ready(TimerFired(), now=deadline) == [events.AskForReceipt(answer())]
    assert ready(receipt(reason=RejectReason.INCOMPLETE)) == [events.ResumeSending(answer(), 0)]


def test_large_update_requests_a_receipt_instead_of_resending_on_reconnect(ready: Driver) -> None:
    ready.plan()
    ready(trained(1))
    long = dataclasses.replace(answer(), size=100_000)
    assert ready(events.AnswerStored(long)) == [events.SendAnswer(long)]
    assert ready(events.Disconnected(), events.Connected()) == [events.Announce(), events.AskForReceipt(long)]


def test_receipt_for_another_message_does_not_settle_the_answer(ready: Driver) -> None:
    ready.plan()
    assert ready(receipt()) == []
    ready.train_and_store()
    assert ready(receipt(2)) == []
    (rejection,) = ready(receipt(header=b"z" * 32))
    assert rejection.reason is RejectReason.CONFLICT
    assert ready.state is DeviceState.SENDING


def test_round_end_without_a_receipt_marks_the_update_unanswered(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    settle, _, record, _ = ready(events.RoundEnded(RoundEnd(round=1, plan=hash_of(1), outcome=Outcome.COMMITTED)))
    assert settle.answer.outcome is AnswerOutcome.UNANSWERED
    assert record == events.RecordRound(1, "unanswered")


def test_an_aborted_round_voids_an_accepted_update(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    ready(receipt())
    settle = ready(events.RoundEnded(RoundEnd(round=1, plan=hash_of(1), outcome=Outcome.ABORTED, reason="operator")))[0]
    assert settle.answer.outcome is AnswerOutcome.VOID


def test_expired_answer_is_settled_as_unanswered(ready: Driver) -> None:
    ready.plan()
    ready.train_and_store()
    ready(events.Disconnected())
    settle = ready(TimerFired(), now=90_000)[0]
    assert settle.answer.outcome is AnswerOutcome.UNANSWERED
    assert ready.state is DeviceState.IDLE


def test_stored_answer_is_sent_after_a_restart() -> None:
    driver = Driver(DurableState(models=(held(1),), answer=answer()))
    assert driver.state is DeviceState.SENDING
    assert driver(events.Connected()) == [events.Announce(), events.SendAnswer(answer())]


def test_later_plan_settles_a_pending_answer_as_unanswered(ready: Driver) -> None:
    ready.plan(1)
    ready.train_and_store()
    out = ready.plan(2)
    assert out[0].answer.outcome is AnswerOutcome.UNANSWERED
    assert kinds(out) == ["SettleAnswer", "AbandonSending", "RecordRound", "AskForReceipt", "Train"]


# --- Any order --------------------------------------------------------------------------------------------------------


def test_state_diagram_shows_only_allowed_transitions() -> None:
    diagram = DeviceMachine.diagram()
    assert "training --> sending" in diagram
    assert "idle --> sending" not in diagram


_STEPS = st.one_of(
    st.sampled_from(
        [events.Connected(), events.Disconnected(), TimerFired(), events.NodeReady(False), events.NodeReady(True)]
    ),
    st.builds(lambda r, v: ("plan", r, v), st.integers(1, 4), st.integers(1, 3)),
    st.builds(lambda v: events.ModelInstalled((held(v), held(v - 1))), st.integers(2, 4)),
    st.builds(lambda v: events.ModelUnavailable(v, "why"), st.integers(1, 4)),
    st.builds(
        lambda r, o: events.RoundEnded(RoundEnd(round=r, plan=hash_of(r), outcome=o)),
        st.integers(1, 4),
        st.sampled_from(list(Outcome)),
    ),
    st.builds(receipt, st.integers(1, 4), st.sampled_from([None, RejectReason.LATE, RejectReason.OVERLOADED])),
    st.builds(trained, st.integers(1, 4)),
    st.builds(lambda r: events.TrainingDeclined(signed(r), DeclineReason.DIVERGED, ""), st.integers(1, 4)),
    st.integers(1, 40_000),
)


@settings(max_examples=300, deadline=None)
@given(steps=st.lists(_STEPS, max_size=40))
@pytest.mark.long
def test_any_event_order_yields_at_most_one_durable_answer_per_plan(steps: list[Any]) -> None:
    """No illegal transition, no broken invariant, never two answers to one plan, nothing sent that is not durable."""
    driver = Driver(DurableState(models=(held(1),)))
    made: list[bytes] = []
    for step in steps:
        if isinstance(step, int):
            driver.now += step
            continue
        if isinstance(step, tuple):
            pending: list[Any] = [events.PlanArrived(signed(step[1], step[2]))]
        else:
            pending = [step]
        while pending:
            for instruction in driver(pending.pop(0)):
                match instruction:
                    case events.SignUpdate(each):
                        made.append(each.hash)
                        pending.append(events.AnswerStored(answer(each.plan.round)))
                    case events.SignDecline(each):
                        made.append(each.hash)
                        pending.append(events.AnswerStored(answer(each.plan.round, AnswerKind.DECLINE)))
                    case events.SendAnswer(each):
                        assert each.plan in made
    assert len(made) == len(set(made))
