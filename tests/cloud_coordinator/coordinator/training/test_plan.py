"""Covers coordinator/training/plan.py: what a plan says of training, such as frozen statistics."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import plain_rounds
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.small_models import small_model

from fleetfed.cloud_coordinator.coordinator.settings.rounds import TrainingConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState, History, Origin, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.plan import make_plan, training_purpose
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, TRAINABLE_SIGNATURES, TensorKind
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.messages import Mode, Plan, Robust

FILE, CARD = small_model()
BASE = VersionRecord(
    version=7,
    parent=6,
    origin=Origin.ROUND,
    name="small",
    sha256=b"s" * 32,
    size=len(FILE),
    file=b"f" * 32,
    card=b"c" * 32,
    card_ref=make_publishable(b"x").ref,
    created=0,
    clips=ClipState(bits=4, clips=(1.0, 1.0)),
)


def plan_of(rounds: int = 0, *, card: Any = CARD, devices: int = 0, last_sum: int = 0, **settings: Any) -> Plan:
    return make_plan(
        plain_rounds(**settings),
        training_purpose(
            plain_rounds(**settings),
            base=BASE,
            card=card,
            history=History(since=5, rounds=rounds),
            devices=devices,
            last_sum=last_sum,
        ),
        number=1,
        tiers=1,
        devices=devices,
        now=1,
        nonce=bytes(16),
    )


def test_statistics_are_learned_in_a_models_first_rounds_and_then_frozen() -> None:
    assert [plan_of(rounds).train.training.live_statistics for rounds in range(4)] == [True, True, False, False]
    assert [plan_of(rounds, statistics_rounds=1).train.training.live_statistics for rounds in range(2)] == [True, False]
    assert not plan_of(statistics_rounds=0).train.training.live_statistics


def test_plan_specifies_statistics_tensors_and_starting_version() -> None:
    plan = plan_of(card=replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.VARIANCE)))
    assert plan.train.quantization.statistics == (1,)
    assert plan.train.since == 5


def test_plan_specifies_whether_the_round_detects_outliers() -> None:
    assert plan_of().train.quantization.usual_work
    assert plan_of(mode=Mode.SECURE, robust=Robust.MEDIAN).train.quantization.usual_work
    assert not plan_of(mode=Mode.SECURE).train.quantization.usual_work


def test_clip_norm_is_rejected_for_a_model_built_without_clipping() -> None:
    clipping = TrainingConfig(clip_norm=1.0)
    with pytest.raises(
        ConfigError, match=r"without gradient clipping\. Rebuild .* with `fleetfed model build --gradient-clipping`"
    ):
        plan_of(card=replace(CARD, signatures=TRAINABLE_SIGNATURES), training=clipping)
    assert (
        plan_of(
            card=replace(CARD, signatures=TRAINABLE_SIGNATURES, clips=True), training=clipping
        ).train.training.clip_norm
        == 1
    )


@pytest.mark.parametrize(
    ("settings", "lane_bits"),
    [
        ({"devices": 3}, 8),
        ({"devices": 18}, 8),
        ({"devices": 19}, 9),
        ({"devices": 3, "last_sum": 100}, 12),
        ({"devices": 180, "fraction": 0.1}, 9),
        ({"devices": 50_000}, 16),
        ({"devices": 0}, 16),
    ],
)
def test_the_lanes_of_a_sketch_hold_the_largest_likely_sum(settings: dict[str, Any], lane_bits: int) -> None:
    plan = plan_of(mode=Mode.SECURE, **settings)
    assert (plan.train.quantization.lane_bits, plan.train.coordinates) == (lane_bits, CARD.parameters)
    assert plan.train.sketch


@pytest.mark.parametrize(
    "settings",
    [{"mode": Mode.PLAIN}, {"mode": Mode.SECURE, "update_bytes": 0}],
)
def test_without_a_sketch_the_lanes_hold_a_full_cohort(settings: dict[str, Any]) -> None:
    plan = plan_of(devices=3, **settings)
    assert (plan.train.sketch, plan.train.quantization.lane_bits) == ((), 16)


@pytest.mark.parametrize("statistics", [(2,), (0, 1)])
def test_plan_with_invalid_statistics_indices_is_rejected(statistics: tuple[int, ...]) -> None:
    plan = plan_of()
    wrong = changed_plan(plan, quantization=replace(plan.train.quantization, statistics=statistics))
    with pytest.raises(RemoteProtocolError, match="are invalid for a model"):
        derive_scheme(wrong, tuple(slot.size for slot in CARD.tensors))


def test_training_plan_for_an_inference_only_model_is_rejected() -> None:
    with pytest.raises(ConfigError, match="publish the original model"):
        plan_of(card=replace(CARD, signatures=INFERENCE_SIGNATURES))


def test_updates_use_more_bits_while_statistics_are_live() -> None:
    card = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.VARIANCE))
    assert [plan_of(rounds, card=card).train.quantization.bits for rounds in range(3)] == [12, 12, 4]
    assert plan_of(0).train.quantization.bits == 4


def test_site_quorum_share_is_derived_from_the_fleet_minimum() -> None:
    assert plan_of(devices=20, quorum_minimum=9, fraction=0.5).quorum.share == 0.9
    assert plan_of(devices=1).quorum.share == 0, "any one update of any site is enough"
