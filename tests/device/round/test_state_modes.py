"""Covers `device/round/state_machine.py` in masked and private rounds."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.device_driver import UPDATE, Driver, answer, hash_of, held, kinds, plan, receipt
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round import events
from fleetfed.device.round.state_machine import DeviceState
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.records import AnswerKind, AnswerOutcome, DurableState
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.privacy.cost import participation_cost
from fleetfed.shared.trust.policy import PrivacyFloor
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Mode, Outcome, RoundEnd
from fleetfed.shared.wire.privacy import Mechanism, Privacy

GATEWAY = b"g" * 32
SECURE: dict[str, Any] = {"mode": Mode.SECURE, "secure": SecureAggregation(seal_key=b"c" * 32)}
OTHER = Digest(b"x" * 32)
BELOW = events.PlanVerdict(reason=RejectReason.BELOW_POLICY, detail="mode plain is not allowed")


def cosign(round_: int = 1, of: bytes | None = None, **changes: Any) -> events.CosignArrived:
    whole = {"round": round_, "plan": hash_of(round_) if of is None else of, "seal_key": GATEWAY, "expires": 90_000}
    return events.CosignArrived(**{**whole, **changes})


def noisy(most: int = 3, apart: int = 1) -> Privacy:
    return Privacy(
        mechanism=Mechanism.COORDINATOR,
        clip=10.0,
        noise_multiplier=1.0,
        max_participations=most,
        min_separation=apart,
        epsilon=1.0,
        delta=1e-6,
    )


@pytest.fixture
def ready() -> Driver:
    """Connected, with version 1 on disk."""
    return spent(0)


def spent(participations: int, last_round: int = 0) -> Driver:
    spending = PrivacySpending(participations=participations, rounds={"": last_round} if last_round else {})
    driver = Driver(DurableState(models=(held(1),), spending=spending))
    driver(events.Connected())
    return driver


def rejections(instructions: list[Any]) -> list[RejectReason]:
    return [each.reason for each in instructions if isinstance(each, events.CountRejection)]


# --- The cosignature --------------------------------------------------------------------------------------------------


def test_a_secure_plan_waits_for_its_cosignature(ready: Driver) -> None:
    assert ready.plan(**SECURE) == []
    assert ready.state is DeviceState.WAITING
    assert ready.machine.next_deadline() == 60_000, "it would spin"
    assert kinds(ready(cosign())) == ["Train"]
    (store,) = ready.train(events.PlanVerdict())
    assert store.gateway_key == GATEWAY


def test_the_cosignature_may_come_first(ready: Driver) -> None:
    assert ready(cosign()) == []
    assert kinds(ready.plan(**SECURE)) == ["Train"]


def test_the_cosignature_may_come_while_the_model_does(ready: Driver) -> None:
    ready.plan(version=2, **SECURE)
    assert ready(cosign()) == []
    assert ready.state is DeviceState.WAITING


def test_a_repeated_cosignature_changes_nothing(ready: Driver) -> None:
    ready.plan(**SECURE)
    ready(cosign())
    assert ready(cosign()) == []
    ready.train_and_store()
    assert ready(cosign()) == []
    assert ready.state is DeviceState.SENDING


def test_a_plain_plan_needs_none(ready: Driver) -> None:
    assert kinds(ready.plan()) == ["Train"]


def test_without_a_cosignature_the_plan_is_missed(ready: Driver) -> None:
    ready.plan(**SECURE)
    assert ready(TimerFired(), now=60_000) == [events.RecordRound(1, "missed")]
    assert ready(cosign()) == []


def test_an_expired_cosignature_is_none(ready: Driver) -> None:
    ready(cosign(expires=1999))
    assert ready.plan(**SECURE) == []
    assert ready.state is DeviceState.WAITING


def test_a_cosignature_that_expires_while_the_device_trains_seals_nothing(ready: Driver) -> None:
    ready(cosign(expires=3000))
    ready.plan(**SECURE)
    ready.now = 3001
    assert ready.train() == [events.CancelTraining(), events.RecordRound(1, "missed")]


@pytest.mark.parametrize("first", ["plan", "cosignature"])
def test_a_cosignature_of_another_plan_of_the_round_is_a_conflict(ready: Driver, first: str) -> None:
    if first == "plan":
        ready.plan(**SECURE)
        out = ready(cosign(of=OTHER))
    else:
        ready(cosign(of=OTHER))
        out = ready.plan(**SECURE)
    assert rejections(out) == [RejectReason.CONFLICT]
    assert out[-1] == events.RecordRound(1, "conflict")
    assert ready.state is DeviceState.IDLE
    assert rejections(ready(cosign())) == [RejectReason.CONFLICT], "its first word for another plan is not taken back"
    assert ready.state is DeviceState.IDLE


@pytest.mark.parametrize("changes", [{"of": OTHER}, {"seal_key": b"k" * 32}])
def test_a_second_cosignature_stops_the_training(ready: Driver, changes: dict[str, Any]) -> None:
    ready(cosign())
    ready.plan(**SECURE)
    out = ready(cosign(**changes))
    assert kinds(out) == ["CountRejection", "CancelTraining", "RecordRound"]
    assert ready.train() == []


def test_two_cosignatures_before_the_plan_spoil_the_round(ready: Driver) -> None:
    ready(cosign())
    assert rejections(ready(cosign(of=OTHER))) == [RejectReason.CONFLICT]
    assert rejections(ready.plan(**SECURE)) == [RejectReason.CONFLICT]
    assert ready.state is DeviceState.IDLE


def test_an_update_is_not_sent_again_once_the_gateway_cosigned_another_plan(ready: Driver) -> None:
    ready(cosign())
    ready.plan(**SECURE)
    ready.train_and_store()
    count, settle, abandon, record = ready(cosign(of=OTHER))
    assert count.reason is RejectReason.CONFLICT
    assert settle.answer.outcome is AnswerOutcome.UNANSWERED
    assert isinstance(abandon, events.AbandonSending)
    assert record == events.RecordRound(1, "unanswered")
    assert events.SendAnswer(answer()) not in ready(events.Disconnected(), events.Connected())


def test_the_conflict_is_seen_after_a_restart() -> None:
    driver = Driver(DurableState(models=(held(1),), answer=answer()))
    driver(events.Connected())
    assert driver(cosign()) == []
    assert driver.state is DeviceState.SENDING
    assert rejections(driver(cosign(of=OTHER))) == [RejectReason.CONFLICT]
    assert driver.machine.state is DeviceState.IDLE


def test_a_cosignature_of_the_plan_for_another_round(ready: Driver) -> None:
    ready.plan(**SECURE)
    assert rejections(ready(cosign(2, of=hash_of(1)))) == [RejectReason.WRONG_ROUND]
    assert ready.state is DeviceState.WAITING


def test_cosignatures_of_rounds_that_are_gone_are_nothing(ready: Driver) -> None:
    ready.plan(5, **SECURE)
    assert ready(cosign(4, of=OTHER)) == []
    ready(events.RoundEnded(RoundEnd(round=5, plan=hash_of(5), outcome=Outcome.ABORTED)))
    assert ready(cosign(5, of=OTHER)) == []


def test_a_flood_of_rounds_to_come_does_not_push_out_the_open_one(ready: Driver) -> None:
    ready.plan(**SECURE, version=2)
    ready(cosign())
    for round_ in range(2, 60):
        ready(cosign(round_))
    assert ready.machine._gateway_key(ready.latest, ready.now)
    assert len(ready.machine._cosignatures._rounds) == 2


# --- Policy -----------------------------------------------------------------------------------------------------------


def test_a_rejected_plan_is_counted_and_declined(ready: Driver) -> None:
    count, decline = ready.plan(verdict=BELOW)
    assert count == events.CountRejection(RejectReason.BELOW_POLICY, "plan of round 1: mode plain is not allowed")
    assert decline.reason is DeclineReason.POLICY
    assert decline.detail == "below_policy: mode plain is not allowed"
    ready(events.AnswerStored(answer(kind=AnswerKind.DECLINE, reason="policy")))
    assert ready.plan(verdict=BELOW) == []


def test_unselected_device_counts_a_rejected_plan_without_declining(ready: Driver) -> None:
    out = ready.plan(verdict=BELOW, eligibility=Eligibility(fraction=0.0))
    assert rejections(out) == [RejectReason.BELOW_POLICY]
    assert len(out) == 1


def test_policy_received_during_training_is_enforced(ready: Driver) -> None:
    ready.plan()
    count, decline = ready.train(BELOW)
    assert count.reason is RejectReason.BELOW_POLICY
    assert decline.reason is DeclineReason.POLICY
    ready(events.AnswerStored(answer(kind=AnswerKind.DECLINE)))
    assert ready.state is DeviceState.IDLE


def test_decline_reason_precedence_is_policy_then_labels_then_ledger() -> None:
    driver = spent(3)
    wants: dict[str, Any] = {"eligibility": Eligibility(labels={"a": "b"}), "privacy": noisy(3)}
    reasons = [driver.plan(1, verdict=BELOW, **wants)[-1].reason, driver.plan(2, **wants)[-1].reason]
    assert reasons == [DeclineReason.POLICY, DeclineReason.LABELS]
    assert driver.plan(3, privacy=noisy(3), **SECURE)[-1].reason is DeclineReason.PRIVACY_BUDGET


# --- Ledger -----------------------------------------------------------------------------------------------------------


def test_dp_round_is_debited_before_its_update_is_signed(ready: Driver) -> None:
    ready.plan(privacy=noisy())
    debit, store = ready.train()
    cost = participation_cost(noisy(), plan(1).train.dimension)
    spent = PrivacySpending(participations=1, rounds={"": 1}, last_plan=hash_of(1), most=3, cost=cost)
    assert debit == events.Debit(spent)
    assert isinstance(store, events.SignUpdate)


def test_round_without_dp_is_not_debited(ready: Driver) -> None:
    ready.plan()
    assert kinds(ready.train()) == ["SignUpdate"]


def test_dp_plan_is_declined_when_its_participation_limit_is_reached() -> None:
    driver = spent(3, 4)
    (decline,) = driver.plan(5, privacy=noisy(3))
    assert decline.reason is DeclineReason.PRIVACY_BUDGET
    assert decline.detail == "the device has used 3 of 3 participations"
    assert kinds(driver.plan(6, privacy=noisy(4))) == ["Train"]


def test_lower_participation_limit_of_the_policy_overrides_the_plan() -> None:
    driver = spent(3, 4)
    verdict = events.PlanVerdict(floor=PrivacyFloor(max_participations=3))
    assert driver.plan(5, privacy=noisy(1000), verdict=verdict)[0].reason is DeclineReason.PRIVACY_BUDGET


@pytest.mark.parametrize("from_policy", [False, True])
def test_dp_round_within_the_minimum_separation_is_declined(from_policy: bool) -> None:
    driver = spent(1, 4)
    floor = PrivacyFloor(min_separation=3 if from_policy else 1)
    wants: dict[str, Any] = {"privacy": noisy(9, 1 if from_policy else 3), "verdict": events.PlanVerdict(floor=floor)}
    (decline,) = driver.plan(6, **wants)
    assert decline.reason is DeclineReason.TOO_SOON
    assert decline.detail == "only 2 rounds have passed since round 4; 3 are required"
    assert kinds(driver.plan(7, **wants)) == ["Train"]


def test_privacy_floor_received_during_training_is_enforced() -> None:
    driver = spent(3, 4)
    driver.plan(5, privacy=noisy(10))
    (decline,) = driver.train(events.PlanVerdict(floor=PrivacyFloor(max_participations=3)))
    assert decline.reason is DeclineReason.PRIVACY_BUDGET


def test_the_same_plan_is_debited_once() -> None:
    """As after a crash between the debit and the answer."""
    driver = spent(2, 4)
    driver.plan(5, privacy=noisy(3))
    spending = driver.train()[0].spending
    again = Driver(DurableState(models=(held(1),), spending=spending))
    assert kinds(again.plan(5, privacy=noisy(3))) == ["Train"]
    assert again.train()[0] == events.Debit(spending)
    assert spending.participations == 3


_STEPS = st.one_of(
    st.builds(
        lambda r, m, a, s: ("plan", r, m, a, s), st.integers(1, 12), st.integers(0, 3), st.integers(1, 3), st.booleans()
    ),
    st.builds(lambda r, o: cosign(r, of=OTHER if o else None), st.integers(1, 12), st.booleans()),
    st.builds(lambda r: ("trained", r), st.integers(1, 12)),
    st.builds(receipt, st.integers(1, 12), st.sampled_from([None, RejectReason.LATE])),
    st.sampled_from([events.Connected(), events.Disconnected(), TimerFired(), "crash", "crash before the answer"]),
)


@settings(max_examples=300, deadline=None)
@given(steps=st.lists(_STEPS, max_size=60))
@pytest.mark.long
def test_no_order_of_events_and_crashes_exceeds_the_ledger(steps: list[Any]) -> None:
    """What left is within every plan's cap and separation; secure updates have the one cosignature of their round."""
    durable = DurableState(models=(held(1),))
    driver = Driver(durable)
    plans: dict[int, Any] = {}
    left: list[int] = []
    stored: dict[int, Any] = {}
    spending, crash = PrivacySpending(), False

    def restart() -> Driver:
        latest = max(stored.values(), key=lambda each: each.round, default=None)
        return Driver(DurableState(models=(held(1),), spending=spending, answer=latest))

    for step in steps:
        if isinstance(step, str):
            crash = step != "crash"
            driver = driver if crash else restart()
            continue
        pending: list[Any] = [step]
        if isinstance(step, tuple) and step[0] == "trained":
            pending = [events.TrainingDone(SignedPlan(plans.get(step[1], plan(step[1])), hash_of(step[1])), UPDATE)]
        elif isinstance(step, tuple):
            _, round_, most, apart, masked = step
            privacy = noisy(most, apart) if most else None
            made = plans.setdefault(round_, plan(round_, privacy=privacy, **(SECURE if masked else {})))
            pending = [events.PlanArrived(SignedPlan(made, hash_of(round_)))]
        while pending:
            for instruction in driver(pending.pop(0)):
                match instruction:
                    case events.Debit(now):
                        spending = now
                        if crash:
                            crash, pending, driver = False, [], restart()
                            break
                    case events.SignUpdate(answered, _, key):
                        each = answered.plan
                        assert (each.secure is None) == (key == b"")
                        if each.privacy is not None:
                            assert spending.last_plan == answered.hash, "an update that was not debited"
                            assert spending.participations <= each.privacy.max_participations
                            assert all(each.round - r >= each.privacy.min_separation for r in left)
                            left.append(each.round)
                        stored[each.round] = answer(each.round)
                        pending.append(events.AnswerStored(answer(each.round)))
                    case events.SignDecline(declined):
                        round_ = declined.plan.round
                        stored[round_] = answer(round_, AnswerKind.DECLINE)
                        pending.append(events.AnswerStored(stored[round_]))
    assert len(left) == len(set(left)) <= spending.participations
