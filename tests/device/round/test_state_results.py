"""Covers what `state_machine.py` learns of its updates after the receipt: counted in a version, or left out."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.device_driver import Driver, answer, hash_of, held, kinds, receipt, signed

from fleetfed.device.round import events
from fleetfed.device.storage.records import Answer, AnswerOutcome, DurableState
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.messages import Outcome, RoundEnd
from fleetfed.shared.wire.results import KEPT_ROUNDS, Results, RoundResult, pack_ids, short_id

ACCEPTED = answer(outcome=AnswerOutcome.ACCEPTED)
COMMITTED = events.RoundEnded(RoundEnd(round=1, plan=hash_of(1), outcome=Outcome.COMMITTED, version=2))


def result(round_: int = 1, version: int = 2, reason: str = "", **left_out: bytes) -> RoundResult:
    return RoundResult(round=round_, plan=short_id(hash_of(round_)), version=version, reason=reason, left_out=left_out)


def told(*rounds: RoundResult) -> events.ResultsArrived:
    return events.ResultsArrived(Results(rounds=rounds))


def learned(made: Answer) -> list[object]:
    return [events.SettleAnswer(made), events.RecordResult(made)]


def started(*answers: Answer) -> Driver:
    *older, latest = answers
    driver = Driver(DurableState(models=(held(1),), answer=latest, undecided=tuple(older)))
    driver(events.Connected())
    return driver


@pytest.mark.parametrize(
    ("news", "after"),
    [
        (result(), replace(ACCEPTED, version=2)),
        (result(outlier=pack_ids([bytes([1]) * 16])), replace(ACCEPTED, outcome=AnswerOutcome.VOID, reason="outlier")),
        (result(outlier=pack_ids([bytes([7]) * 16])), replace(ACCEPTED, version=2)),
        (result(version=0, reason="late"), replace(ACCEPTED, outcome=AnswerOutcome.VOID, reason="late")),
    ],
    ids=["counted", "left out", "another is left out", "nothing counts"],
)
def test_result_of_an_accepted_update_is_recorded_once(news: RoundResult, after: Answer) -> None:
    driver = started(ACCEPTED)
    assert driver(told(result(round_=3))) == []
    assert driver(told(news)) == learned(after)
    assert driver(told(news)) == [], "once"


def test_reconnect_requests_receipts_for_older_unanswered_updates() -> None:
    older, latest = answer(outcome=AnswerOutcome.UNANSWERED), answer(2)
    driver = started(older, latest)
    driver(events.Disconnected())
    assert driver(events.Connected())[1:] == [events.AskForReceipt(older), events.SendAnswer(latest)]
    assert driver(receipt(1))[0] == events.SettleAnswer(ACCEPTED)


def test_result_that_precedes_the_receipt_is_applied_on_receipt() -> None:
    driver = started(answer())
    assert driver(told(result())) == []
    assert driver(receipt())[-2:] == learned(replace(ACCEPTED, version=2))


def test_device_requests_a_missing_receipt_after_the_round_ends() -> None:
    driver = started(answer())
    driver(told(result()))
    lost = answer(outcome=AnswerOutcome.UNANSWERED)
    assert driver(COMMITTED)[-1] == events.AskForReceipt(lost)
    driver(events.Disconnected())
    assert driver(events.Connected())[-1] == events.AskForReceipt(lost)
    assert driver(events.NodeReady(retained=False))[-1] == events.AskForReceipt(lost)
    assert driver(receipt())[-2:] == learned(replace(ACCEPTED, version=2))
    assert "AskForReceipt" not in kinds(driver(events.Disconnected(), events.Connected()))


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [(RejectReason.LATE, AnswerOutcome.REJECTED), (RejectReason.EXPIRED, AnswerOutcome.UNANSWERED)],
    ids=["never accepted", "forgotten"],
)
def test_negative_receipt_settles_an_unanswered_update_and_stops_requests(
    reason: RejectReason, outcome: AnswerOutcome
) -> None:
    driver = started(answer(outcome=AnswerOutcome.UNANSWERED))
    settled = driver(receipt(reason=reason))[0]
    assert settled == events.SettleAnswer(answer(outcome=outcome, reason=str(reason)))
    assert "AskForReceipt" not in kinds(driver(events.Disconnected(), events.Connected()))


def test_result_of_the_previous_update_is_recorded_after_the_next_round() -> None:
    driver = started(ACCEPTED)
    driver.plan(2)
    driver.train_and_store()
    driver(receipt(2))
    news = driver(told(result(1, version=0, reason="late"), result(2, version=3)))
    void, counted = (
        replace(ACCEPTED, outcome=AnswerOutcome.VOID, reason="late"),
        answer(2, outcome=AnswerOutcome.ACCEPTED, version=3),
    )
    assert news == [*learned(void), *learned(counted)]


def test_restarted_device_records_results_of_older_updates() -> None:
    driver = started(ACCEPTED, answer(2, outcome=AnswerOutcome.REJECTED, reason="late"))
    assert driver(told(result())) == learned(replace(ACCEPTED, version=2))


def test_update_older_than_the_result_history_is_marked_result_expired() -> None:
    driver = started(ACCEPTED)
    rounds = [result(number) for number in range(2, KEPT_ROUNDS + 2)]
    assert driver(told(*rounds[1:])) == []
    assert driver(told(*rounds)) == learned(replace(ACCEPTED, reason="result_expired"))


def test_aborted_round_voids_the_update_without_a_results_message() -> None:
    driver = started(ACCEPTED)
    end = RoundEnd(round=1, plan=hash_of(1), outcome=Outcome.ABORTED, reason="operator")
    assert driver(events.RoundEnded(end)) == learned(replace(ACCEPTED, outcome=AnswerOutcome.VOID, reason="operator"))
    assert driver.plan(2) == [events.Train(signed(2), held(1))]


@pytest.mark.parametrize("reason", ["", "outlier"])
def test_device_requests_its_result_when_results_are_abridged(reason: str) -> None:
    driver, own = started(ACCEPTED), short_id(ACCEPTED.message_id)
    abridged = replace(result(), abridged=True)
    assert driver(told(abridged)) == [events.AskForResult(ACCEPTED)]
    assert events.AskForResult(ACCEPTED) in driver(events.NodeReady(False))
    assert driver(events.ResultsArrived(Results(rounds=(abridged,), about=b"another!"))) == []
    complete = replace(abridged, left_out={reason: own} if reason else {})
    after = replace(ACCEPTED, outcome=AnswerOutcome.VOID, reason=reason) if reason else replace(ACCEPTED, version=2)
    assert driver(events.ResultsArrived(Results(rounds=(complete,), about=own))) == learned(after)


def test_no_device_trains_for_a_round_that_its_gateway_has_closed() -> None:
    closed, plan = events.ResultsArrived(Results(closed=short_id(hash_of(2)))), events.PlanArrived(signed(2))
    training, late = started(ACCEPTED), started(ACCEPTED)
    assert kinds(training(plan, closed)) == ["Train", "CancelTraining", "RecordRound"]
    assert late(closed, plan) == [events.RecordRound(2, "missed")]
