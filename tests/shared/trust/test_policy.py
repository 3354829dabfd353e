"""Every rule of the pinned policy, one by one."""

from __future__ import annotations

import re
from dataclasses import fields, replace
from typing import Any

import pytest
from fleetfed_testing import training_jobs
from fleetfed_testing.plans import changed_plan, flat_plan

from fleetfed.cloud_coordinator.authority.keys.policy import with_settings
from fleetfed.device.config import PolicyConfig
from fleetfed.shared.control.aborts import explain_plan_failure
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust.files import parse_policy
from fleetfed.shared.trust.policy import (
    DEFAULT_MINIMUM_COHORT,
    UNRESTRICTED_POLICY,
    OtherCards,
    Policy,
    PrivacyFloor,
    check_own_policy,
    check_plan,
    masking_warning,
    policy_gaps,
    stricter_floor,
)
from fleetfed.shared.wire.analytics import AnalyticsQuery, CountQuery, StatisticsQuery
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import (
    ClassWeight,
    Eligibility,
    Mode,
    Optimizer,
    Plan,
    Quantization,
    Training,
    TrainingFor,
)
from fleetfed.shared.wire.privacy import Mechanism, Privacy

FLOOR = PrivacyFloor(
    mechanisms=(Mechanism.GATEWAYS,),
    noise_multiplier=2.0,
    max_participations=50,
    min_separation=4,
    max_epsilon=8.0,
    max_delta=1e-6,
)
POLICY = replace(
    UNRESTRICTED_POLICY,
    version=3,
    modes=(Mode.SECURE,),
    minimum_cohort=10,
    minimum_owners=3,
    minimum_lane_bits=10,
    maximum_bits=8,
    weight_cap=100,
    minimum_examples=1,
    privacy=FLOOR,
)
SECURE = SecureAggregation(seal_key=bytes(32), minimum_cohort=10, minimum_owners=3)
PRIVACY = Privacy(
    mechanism=Mechanism.GATEWAYS,
    clip=100.0,
    noise_multiplier=2.0,
    max_participations=50,
    min_separation=4,
    epsilon=8.0,
    delta=1e-6,
)
PLAN = flat_plan(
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
    return changed_plan(PLAN, **{part: replace(getattr(PLAN if hasattr(PLAN, part) else PLAN.train, part), **changes)})


def test_plan_exactly_at_the_policy_limits_is_accepted() -> None:
    check_plan(PLAN, POLICY)


def test_the_unrestricted_policy_forbids_nothing() -> None:
    check_plan(changed_plan(PLAN, mode=Mode.PLAIN, secure=None, privacy=None, policy=0), UNRESTRICTED_POLICY)
    check_plan(PLAN, UNRESTRICTED_POLICY)


@pytest.mark.parametrize(
    ("plan", "said"),
    [
        (replace(PLAN, policy=2), "made under policy 2"),
        (replace(PLAN, mode=Mode.PLAIN, secure=None), "mode plain"),
        (replace(PLAN, secure=None), "mode plain"),
        (with_("quantization", lane_bits=9), "with minimum_lane_bits=9,"),
        (with_("quantization", bits=9), "with maximum_bits=9,"),
        (with_("quantization", weight_cap=101), "with weight_cap=101,"),
        (with_("secure", minimum_cohort=9), "with minimum_cohort=9,"),
        (with_("secure", minimum_owners=2), "with minimum_owners=2,"),
        (changed_plan(PLAN, privacy=None), "no differential privacy"),
        (with_("privacy", mechanism=Mechanism.COORDINATOR), "mechanism coordinator"),
        (with_("privacy", noise_multiplier=1.9), "with privacy.noise_multiplier=1.9,"),
        (with_("privacy", max_participations=51), "with privacy.max_participations=51,"),
        (with_("privacy", min_separation=3), "with privacy.min_separation=3,"),
        (with_("privacy", epsilon=8.1), "with privacy.max_epsilon=8.1,"),
        (with_("privacy", delta=1e-5), "with privacy.max_delta=1e-05,"),
    ],
)
def test_plan_violating_any_policy_rule_is_rejected(plan: Plan, said: str) -> None:
    with pytest.raises(RemoteProtocolError, match=said) as caught:
        check_plan(plan, POLICY)
    assert caught.value.reason is RejectReason.BELOW_POLICY


@pytest.mark.parametrize(
    "plan",
    [
        replace(PLAN, mode=Mode.PLAIN, secure=None),
        with_("quantization", lane_bits=9),
        with_("quantization", bits=9),
        with_("secure", minimum_cohort=9),
        changed_plan(PLAN, privacy=None),
        with_("privacy", mechanism=Mechanism.COORDINATOR),
        with_("privacy", delta=1e-5),
    ],
)
def test_setting_suggested_by_a_rejection_allows_the_plan(plan: Plan) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        check_plan(plan, POLICY)
    check_plan(plan, with_settings(POLICY, re.findall(r"with (\S+), but", caught.value.detail)))


def test_each_policy_gap_names_the_setting_that_closes_it() -> None:
    settings = re.findall(r"set ([^ `]+)", " ".join(policy_gaps(UNRESTRICTED_POLICY, SECURE, PRIVACY)))
    assert len(settings) == 7
    assert policy_gaps(with_settings(UNRESTRICTED_POLICY, settings), SECURE, PRIVACY) == []
    for setting in settings:
        (gap,) = policy_gaps(with_settings(UNRESTRICTED_POLICY, set(settings) - {setting}), SECURE, PRIVACY)
        assert setting in gap
    assert policy_gaps(UNRESTRICTED_POLICY, None, None) == []
    assert (
        policy_gaps(Policy(), SecureAggregation(seal_key=bytes(32), minimum_cohort=DEFAULT_MINIMUM_COHORT), None) == []
    )


@pytest.mark.parametrize(
    ("others", "first", "later"),
    [(OtherCards.NONE, False, False), (OtherCards.FIRST, True, False), (OtherCards.ANY, True, True)],
)
def test_other_cards_setting_controls_unlisted_model_architectures(
    others: OtherCards, first: bool, later: bool
) -> None:
    listed, other = bytes(32), b"o" * 32
    policy = Policy(cards=(listed,), other_cards=others)
    assert (policy.allows_card(listed), policy.allows_change_to(listed)) == (True, True)
    assert (policy.allows_card(other), policy.allows_change_to(other)) == (first, later)


def test_secure_aggregation_rules_do_not_apply_to_a_plain_round() -> None:
    check_plan(replace(with_("secure", minimum_cohort=2), mode=Mode.PLAIN), replace(POLICY, modes=tuple(Mode)))


def test_plan_stricter_than_the_policy_is_accepted() -> None:
    check_plan(with_("privacy", noise_multiplier=9.0, min_separation=8, epsilon=1.0), POLICY)
    check_plan(with_("secure", minimum_cohort=20, minimum_owners=9), POLICY)
    check_plan(replace(PLAN, policy=4), POLICY)


SAME = training_jobs.plan()


@pytest.mark.parametrize(
    "changes",
    [
        {"training_for": (TrainingFor(labels={"ward": "3"}),)},
        {"training": Training(keep_state=True)},
        {"training": Training(class_weight={"3": 10.1})},
        {"training": Training(class_weight={"0": 0.0, "1": 0.0})},
        {"training": Training(class_weight={"0": 0.2, "1": 3.0})},
        {"training": Training(momentum=0.995)},
        {"training": Training(learning_rate=0.5, momentum=0.0, proximal=4.0)},
        {"training": Training(learning_rate=0.1, momentum=0.9, weight_decay=1.1)},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_same_work_policy_rejects_plans_that_can_isolate_a_device(changes: dict[str, Any]) -> None:
    check_plan(changed_plan(SAME, analytics=AnalyticsQuery(classes=3)), replace(UNRESTRICTED_POLICY, same_work=True))
    check_plan(changed_plan(SAME, **changes), UNRESTRICTED_POLICY)
    with pytest.raises(RemoteProtocolError, match="with same_work=false, but then the coordinator can isolate"):
        check_plan(changed_plan(SAME, **changes), replace(UNRESTRICTED_POLICY, same_work=True))


@pytest.mark.parametrize(
    ("plan", "policy"), [(SAME, Policy(modes=(Mode.PLAIN,), same_work=False)), (PLAN, POLICY)], ids=["alone", "floor"]
)
def test_plan_with_minimum_examples_above_the_policy_is_rejected(plan: Plan, policy: Policy) -> None:
    asking = replace(plan, eligibility=Eligibility(minimum_examples=2))
    check_plan(asking, replace(policy, minimum_examples=2))
    with pytest.raises(RemoteProtocolError, match="with minimum_examples=2,"):
        check_plan(asking, policy)


def test_two_floors_combine_to_the_stricter_value_of_each_setting() -> None:
    first = PrivacyFloor(noise_multiplier=2.0, max_participations=10, max_epsilon=8.0, max_delta=1e-7)
    second = PrivacyFloor(mechanisms=(Mechanism.DEVICES,), min_separation=3, max_epsilon=4.0, max_delta=1e-5)
    both = replace(first, mechanisms=(Mechanism.DEVICES,), min_separation=3, max_epsilon=4.0)
    assert stricter_floor(first, second) == stricter_floor(second, first) == both
    assert stricter_floor(first, None) == stricter_floor(None, first) == first
    assert stricter_floor(None, None) is None


def test_device_owner_policy_enforces_rules_without_a_version_check() -> None:
    check_own_policy(replace(PLAN, policy=0), POLICY)
    with pytest.raises(RemoteProtocolError, match=r"device\.toml, minimum_cohort is 10") as caught:
        check_own_policy(PLAN, replace(POLICY, minimum_cohort=11))
    assert caught.value.reason is RejectReason.BELOW_POLICY


def test_device_owner_policy_defaults_match_fleet_policy_defaults() -> None:
    assert Policy(**{each.name: getattr(PolicyConfig(), each.name) for each in fields(PolicyConfig)}) == Policy()


@pytest.mark.parametrize("setting", ["max_epsilon=8", "max_delta=1e-6", "noise_multiplier=2", "max_participations=50"])
def test_privacy_floor_with_one_setting_enforces_defaults_for_the_rest(setting: str) -> None:
    policy = with_settings(Policy(), [f"privacy.{setting}"])
    check_plan(PLAN, policy)
    for plan, said in (
        (with_("privacy", delta=1.0), "max_delta"),
        (with_("privacy", epsilon=5000.0), "max_epsilon"),
        (with_("privacy", mechanism=Mechanism.COORDINATOR), "can omit the noise"),
    ):
        with pytest.raises(RemoteProtocolError, match=said):
            check_plan(plan, policy)


def test_privacy_floor_with_max_delta_of_one_is_rejected() -> None:
    with pytest.raises(ConfigError, match="max_delta"):
        with_settings(Policy(), ["privacy.max_delta=1"])


@pytest.mark.parametrize("setting", ["max_epsilon=9", "max_delta=1e-5", "mechanisms=coordinator,gateways"])
def test_privacy_floor_weaker_than_the_rounds_is_reported_as_a_gap(setting: str) -> None:
    policy = with_settings(Policy(), [f"privacy.{setting}"])
    (gap,) = policy_gaps(policy, None, PRIVACY)
    closed = with_settings(policy, re.findall(r"privacy\.[^ `]+", gap))
    check_plan(PLAN, closed)
    assert policy_gaps(closed, None, PRIVACY) == []


def test_epsilon_just_below_the_privacy_floor_reports_no_gap() -> None:
    assert policy_gaps(Policy(privacy=PrivacyFloor()), None, replace(PRIVACY, epsilon=7.998)) == []


def test_policy_gap_for_central_dp_lists_the_required_mechanisms() -> None:
    (gap,) = policy_gaps(Policy(), None, replace(PRIVACY, mechanism=Mechanism.COORDINATOR))
    assert "weaker differential privacy (a floor requires rounds with mechanism gateways or devices" in gap


def test_card_allowlist_excludes_other_cards_by_default() -> None:
    cards, other = f'cards=["{"ab" * 32}"]', bytes(32)
    assert not parse_policy(cards).allows_card(other)
    assert not with_settings(Policy(), [cards]).allows_card(other)
    assert with_settings(Policy(), ["other_cards=first", cards]).allows_card(other)


def test_the_default_policy_bounds_the_weight_of_a_device() -> None:
    check_plan(with_("quantization", weight_cap=1000), Policy())
    with pytest.raises(RemoteProtocolError, match="weight_cap"):
        check_plan(with_("quantization", weight_cap=1001), Policy())


@pytest.mark.parametrize(
    "training",
    [
        Training(class_weight={"1": 10.0}),
        Training(class_weight=ClassWeight.BALANCED),
        Training(momentum=0.99),
        Training(learning_rate=0.1, momentum=0.9, proximal=1.0),
        Training(optimizer=Optimizer.ADAM, learning_rate=0.5, weight_decay=2.0),
    ],
)
def test_the_default_policy_allows_training_at_its_bounds(training: Training) -> None:
    check_plan(changed_plan(PLAN, training=training), Policy())


COUNTS = AnalyticsQuery(counts=CountQuery(classes=3))


@pytest.mark.parametrize(
    "plan",
    [
        replace(PLAN, purpose=StatisticsQuery()),
        changed_plan(PLAN, privacy=None, analytics=AnalyticsQuery(classes=3)),
        changed_plan(PLAN, privacy=None, analytics=AnalyticsQuery(channels=1)),
        changed_plan(PLAN, privacy=None, analytics=COUNTS),
        changed_plan(PLAN, analytics=COUNTS),
    ],
    ids=["statistics", "class shares", "input means", "counts", "counts with noise that no floor guarantees"],
)
def test_exact_statistics_need_the_permission_of_fleet_and_owner(plan: Plan) -> None:
    with pytest.raises(RemoteProtocolError, match=r"device\.toml, the plan asks for"):
        check_own_policy(plan, Policy())
    with pytest.raises(RemoteProtocolError) as caught:
        check_plan(plan, Policy())
    (setting,) = re.findall(r"`fleetfed keys policy set (\S+)`", explain_plan_failure(caught.value))
    check_plan(plan, with_settings(Policy(), [setting]))


def test_counts_need_no_permission_with_privacy_floor_or_without_classes() -> None:
    check_plan(changed_plan(PLAN, analytics=COUNTS), Policy(privacy=PrivacyFloor()))
    check_plan(changed_plan(PLAN, analytics=AnalyticsQuery(counts=CountQuery(log_loss=True))), Policy())


def test_counts_need_permission_if_the_floor_trusts_the_coordinator_with_their_noise() -> None:
    policy = Policy(privacy=PrivacyFloor(mechanisms=tuple(Mechanism)))
    trusting = changed_plan(with_("privacy", mechanism=Mechanism.COORDINATOR), analytics=COUNTS)
    with pytest.raises(RemoteProtocolError, match="exact_statistics=true"):
        check_plan(trusting, policy)
    check_plan(trusting, replace(policy, exact_statistics=True))
    check_plan(changed_plan(PLAN, analytics=COUNTS), policy)


@pytest.mark.parametrize(
    ("training", "said"),
    [
        (Training(class_weight={"3": 20.0}), "class_weight ranges from 1 to 20"),
        (Training(learning_rate=0.5, momentum=0.75, proximal=1.0), "is 0.5, expected at most 0.25"),
    ],
)
def test_rejection_of_unequal_training_gives_the_figures(training: Training, said: str) -> None:
    with pytest.raises(RemoteProtocolError, match=said):
        check_plan(changed_plan(PLAN, training=training), Policy())


@pytest.mark.parametrize(("limit", "gaps"), [(8.08, 0), (8.09, 1)])
def test_privacy_floor_is_a_gap_only_beyond_one_percent_above_epsilon(limit: float, gaps: int) -> None:
    assert len(policy_gaps(Policy(privacy=PrivacyFloor(max_epsilon=limit)), None, PRIVACY)) == gaps


def test_policy_that_requires_masks_has_no_masking_warning() -> None:
    assert masking_warning(Policy(modes=(Mode.SECURE,))) == ""


@pytest.mark.parametrize(
    ("modes", "fact"),
    [
        ((Mode.PLAIN,), "updates are not masked in this fleet,"),
        ((Mode.PLAIN, Mode.SECURE), "this fleet allows rounds in which updates are not masked,"),
    ],
)
def test_masking_warning_says_which_updates_are_readable_and_how_to_require_masks(
    modes: tuple[Mode, ...], fact: str
) -> None:
    warning = masking_warning(Policy(modes=modes))
    assert warning.startswith(fact)
    assert warning.endswith("run `fleetfed keys policy require-masks`.")
