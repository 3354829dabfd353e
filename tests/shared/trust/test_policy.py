"""Every rule of the pinned policy, one by one."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing import training_jobs

from fleetfed.cloud_coordinator.authority.keys.policy import with_settings
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.policy import (
    MINIMUM_COHORT,
    UNRESTRICTED,
    OtherCards,
    Policy,
    PrivacyFloor,
    check_own_policy,
    check_plan,
    policy_gaps,
    stricter_floor,
)
from fleetfed.shared.wire.analytics import AnalyticsQuery, VersionRef
from fleetfed.shared.wire.masking import HYBRID, SecureAggregation
from fleetfed.shared.wire.messages import Eligibility, Mode, Plan, Quantization, Training, TrainingFor
from fleetfed.shared.wire.privacy import Mechanism, Privacy

FLOOR = PrivacyFloor(
    mechanisms=(Mechanism.SECURE_CENTRAL,),
    noise_multiplier=2.0,
    max_participations=50,
    min_separation=4,
    max_epsilon=8.0,
    max_delta=1e-6,
)
POLICY = replace(
    UNRESTRICTED,
    version=3,
    modes=(Mode.SECURE,),
    seed_holders=2,
    minimum_cohort=10,
    minimum_owners=3,
    minimum_lane_bits=10,
    maximum_bits=8,
    weight_cap=100,
    privacy=FLOOR,
)
SECURE = SecureAggregation(seal_key=bytes(32), helper=b"signed", minimum_cohort=10, minimum_owners=3, bucket=20)
PRIVACY = Privacy(
    mechanism=Mechanism.SECURE_CENTRAL,
    clip=100.0,
    noise_multiplier=2.0,
    max_participations=50,
    min_separation=4,
    epsilon=8.0,
    delta=1e-6,
)
PLAN = Plan(
    round=1,
    model_version=1,
    model_sha256=bytes(32),
    dimension=4,
    quantization=Quantization(bits=8, lane_bits=10, clips=(1.0,), weight_cap=100),
    opened=0,
    deadline=1,
    expires=2,
    nonce=bytes(16),
    mode=Mode.SECURE,
    secure=SECURE,
    privacy=PRIVACY,
    policy=3,
)


def with_(part: str, **changes: Any) -> Plan:
    return replace(PLAN, **{part: replace(getattr(PLAN, part), **changes)})


def test_a_plan_that_just_keeps_the_policy_is_good() -> None:
    check_plan(PLAN, POLICY)
    check_plan(with_("secure", bucket=10), POLICY)


def test_the_unrestricted_policy_forbids_nothing() -> None:
    check_plan(replace(PLAN, mode=Mode.PLAIN, secure=None, privacy=None, policy=0), UNRESTRICTED)
    check_plan(PLAN, UNRESTRICTED)


@pytest.mark.parametrize(
    ("plan", "said"),
    [
        (replace(PLAN, policy=2), "made under policy 2"),
        (replace(PLAN, mode=Mode.PLAIN, secure=None), "mode plain"),
        (replace(PLAN, secure=None), "mode plain"),
        (with_("quantization", lane_bits=9), "with minimum_lane_bits=9,"),
        (with_("quantization", bits=9), "with maximum_bits=9,"),
        (with_("quantization", weight_cap=101), "with weight_cap=101,"),
        (with_("secure", suite=9), "suite 9 .* with suites=1,3,"),
        (with_("secure", helper=b""), "with seed_holders=1,"),
        (with_("secure", minimum_cohort=9), "with minimum_cohort=9,"),
        (with_("secure", minimum_owners=2), "with minimum_owners=2,"),
        (with_("secure", bucket=9), r"bucket size \(9\)"),
        (with_("secure", bucket=1), r"bucket size \(1\)"),
        (replace(PLAN, privacy=None), "no differential privacy"),
        (with_("privacy", mechanism=Mechanism.CENTRAL), "mechanism central"),
        (with_("privacy", noise_multiplier=1.9), "with privacy.noise_multiplier=1.9,"),
        (with_("privacy", max_participations=51), "with privacy.max_participations=51,"),
        (with_("privacy", min_separation=3), "with privacy.min_separation=3,"),
        (with_("privacy", epsilon=8.1), "with privacy.max_epsilon=8.1,"),
        (with_("privacy", delta=1e-5), "with privacy.max_delta=1e-05,"),
    ],
)
def test_a_plan_below_any_rule_is_rejected(plan: Plan, said: str) -> None:
    with pytest.raises(RemoteProtocolError, match=said) as caught:
        check_plan(plan, POLICY)
    assert caught.value.reason is RejectReason.BELOW_POLICY


@pytest.mark.parametrize(
    "plan",
    [
        replace(PLAN, mode=Mode.PLAIN, secure=None),
        with_("quantization", lane_bits=9),
        with_("quantization", bits=9),
        with_("secure", helper=b""),
        with_("secure", minimum_cohort=9),
        replace(PLAN, privacy=None),
        with_("privacy", mechanism=Mechanism.CENTRAL),
        with_("privacy", delta=1e-5),
    ],
)
def test_the_setting_that_a_rejection_names_allows_the_plan(plan: Plan) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        check_plan(plan, POLICY)
    check_plan(plan, with_settings(POLICY, re.findall(r"with (\S+), but", caught.value.detail)))


def test_each_gap_names_the_setting_that_closes_it() -> None:
    secure = replace(SECURE, suite=HYBRID)
    settings = re.findall(r"set (\S+)`", " ".join(policy_gaps(UNRESTRICTED, secure, 8.0)))
    assert len(settings) == 9
    assert policy_gaps(with_settings(UNRESTRICTED, settings), secure, 8.0) == []
    for setting in settings:
        (gap,) = policy_gaps(with_settings(UNRESTRICTED, set(settings) - {setting}), secure, 8.0)
        assert setting in gap
    assert policy_gaps(UNRESTRICTED, None, None) == []
    assert policy_gaps(Policy(), SecureAggregation(seal_key=bytes(32), minimum_cohort=MINIMUM_COHORT), None) == []


@pytest.mark.parametrize(
    ("others", "first", "later"),
    [(OtherCards.NONE, False, False), (OtherCards.FIRST, True, False), (OtherCards.ANY, True, True)],
)
def test_which_architectures_may_run(others: OtherCards, first: bool, later: bool) -> None:
    listed, other = bytes(32), b"o" * 32
    policy = Policy(cards=(listed,), other_cards=others)
    assert (policy.allows_card(listed), policy.allows_change_to(listed)) == (True, True)
    assert (policy.allows_card(other), policy.allows_change_to(other)) == (first, later)


def test_the_rules_of_masking_do_not_apply_to_a_plain_round() -> None:
    check_plan(replace(with_("secure", minimum_cohort=2), mode=Mode.PLAIN), replace(POLICY, modes=tuple(Mode)))


def test_a_stronger_plan_is_good() -> None:
    check_plan(with_("privacy", noise_multiplier=9.0, min_separation=8, epsilon=1.0), POLICY)
    check_plan(with_("secure", minimum_cohort=20, minimum_owners=9, bucket=0), POLICY)
    check_plan(replace(PLAN, policy=4), POLICY)


SAME = training_jobs.plan(quantization=replace(training_jobs.plan().quantization, error_feedback=False))


@pytest.mark.parametrize(
    "changes",
    [
        {"training_for": (TrainingFor(labels={"ward": "3"}),)},
        {"analytics": AnalyticsQuery(compare=(VersionRef(version=1, sha256=bytes(32)),) * 2)},
        {"training": Training(keep_state=True)},
        {"quantization": replace(SAME.quantization, error_feedback=True)},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_the_same_work_for_all_forbids_plans_that_single_devices_out(changes: dict[str, Any]) -> None:
    check_plan(replace(SAME, analytics=AnalyticsQuery(classes=3)), replace(UNRESTRICTED, same_work=True))
    check_plan(replace(SAME, **changes), UNRESTRICTED)
    with pytest.raises(RemoteProtocolError, match="with same_work=false, but then the coordinator can isolate"):
        check_plan(replace(SAME, **changes), replace(UNRESTRICTED, same_work=True))


@pytest.mark.parametrize(
    ("plan", "policy"), [(SAME, replace(UNRESTRICTED, same_work=True)), (PLAN, POLICY)], ids=["same", "floor"]
)
def test_a_plan_cannot_ask_how_many_examples_a_device_has(plan: Plan, policy: Policy) -> None:
    asking = replace(plan, eligibility=Eligibility(minimum_examples=2))
    check_plan(asking, replace(policy, minimum_examples=2))
    with pytest.raises(RemoteProtocolError, match="with minimum_examples=2,"):
        check_plan(asking, policy)


def test_two_floors_combine_to_the_stricter_value_of_each_setting() -> None:
    first = PrivacyFloor(noise_multiplier=2.0, max_participations=10, max_epsilon=8.0, max_delta=1e-7)
    second = PrivacyFloor(mechanisms=(Mechanism.SKELLAM,), min_separation=3, max_epsilon=4.0, max_delta=1e-5)
    both = replace(first, mechanisms=(Mechanism.SKELLAM,), min_separation=3, max_epsilon=4.0)
    assert stricter_floor(first, second) == stricter_floor(second, first) == both
    assert stricter_floor(first, None) == stricter_floor(None, first) == first
    assert stricter_floor(None, None) is None


def test_an_owners_policy_has_the_same_rules_but_no_version() -> None:
    check_own_policy(replace(PLAN, policy=0), POLICY)
    with pytest.raises(RemoteProtocolError, match=r"device\.toml, minimum_cohort is 10") as caught:
        check_own_policy(PLAN, replace(POLICY, minimum_cohort=11))
    assert caught.value.reason is RejectReason.BELOW_POLICY
