"""A private update: bounded, noised by the system's own randomness, and silent about everything else."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import training_jobs
from fleetfed_testing.plans import flat_plan
from fleetfed_testing.small_models import small_model
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.modes.private import DifferentialPrivacy
from fleetfed.device.round.events import PreparedUpdate
from fleetfed.device.storage.ledger import Ledger, PrivacySpending
from fleetfed.device.training.trainer import Trained, TrainingDeclinedError
from fleetfed.device.update import make_update, prepare
from fleetfed.shared.aggregate.body import decode_body
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.quantize import NonFiniteDeltaError
from fleetfed.shared.privacy.clipping import squared_norm
from fleetfed.shared.privacy.cost import spent_epsilon
from fleetfed.shared.privacy.mechanism import device_sigma, ring_noise
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.system.files import Disk
from fleetfed.shared.trust.policy import PrivacyFloor
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import DeclineReason, Mode, Plan, Quantization, Quorum
from fleetfed.shared.wire.privacy import Mechanism, Privacy

CARD = small_model()[1]
SIZES = tuple(slot.size for slot in CARD.tensors)


def plan_of(mechanism: Mechanism, **given: Any) -> Plan:
    privacy = Privacy(
        mechanism=mechanism,
        clip=65.0,
        noise_multiplier=2.0,
        max_participations=3,
        honest=4 if mechanism is Mechanism.DEVICES else 0,
        epsilon=8.0,
        delta=1e-6,
        **given,
    )
    noise = ring_noise(privacy)
    assert noise is not None
    secure = SecureAggregation(seal_key=bytes(32), minimum_cohort=5) if mechanism is Mechanism.DEVICES else None
    return flat_plan(
        round=1,
        model_version=1,
        model_sha256=bytes(32),
        dimension=sum(SIZES),
        quantization=Quantization(
            bits=8,
            lane_bits=choose_lane_bits(8, 10, noise=noise.slack(10)),
            clips=(1.0,) * len(SIZES),
            weight_cap=1,
        ),
        quorum=Quorum(cohort_cap=10),
        mode=Mode.PLAIN if secure is None else Mode.SECURE,
        secure=secure,
        opened=1,
        deadline=2,
        expires=3,
        nonce=bytes(16),
        privacy=privacy,
    )


def trained(delta: np.ndarray[Any, np.dtype[np.float32]]) -> Trained:
    return Trained(delta=delta, examples=77, seen=154, steps=9, training_loss=0.25, holdout_examples=5)


def prepared(made: Trained, plan: Plan, rng: np.random.Generator) -> PreparedUpdate:
    return prepare(made, SignedPlan(plan, Digest(bytes(32))), CARD, rng=rng)


@given(seed=st.integers(0, 2**32), length=st.floats(1e-3, 1e3))
@settings(max_examples=40, deadline=None)
def test_dp_update_norm_never_exceeds_the_clip_bound(seed: int, length: float) -> None:
    plan = plan_of(Mechanism.COORDINATOR)
    ring = derive_scheme(plan, SIZES).ring
    rng = np.random.default_rng(seed)
    delta = rng.normal(size=sum(SIZES))
    made = prepared(trained((delta / np.linalg.norm(delta) * length).astype(np.float32)), plan, rng)
    assert isinstance(made.body, bytes)
    values, meta = decode_body(made.body, dimension=sum(SIZES), limit=ring.own_limit, meta_words=ring.meta.words)
    assert squared_norm(values) <= 65**2
    # Nothing but the count: no losses, no examples, no weight.
    assert meta.tolist() == [1]
    assert made.weight == 1


@pytest.mark.long
def test_skellam_update_has_a_noise_share_independent_of_the_rounding_rng() -> None:
    plan = plan_of(Mechanism.DEVICES)
    assert plan.privacy is not None
    layout = derive_scheme(plan, SIZES).ring.layout
    sent = []
    for _ in range(60):
        zero = trained(np.zeros(sum(SIZES), dtype=np.float32))
        made = prepared(zero, plan, np.random.default_rng(1))
        assert not isinstance(made.body, bytes)
        sent.append(layout.unpack(made.body)[0])
    assert np.stack(sent).std() == pytest.approx(device_sigma(plan.privacy), rel=0.1)
    assert len({values.tobytes() for values in sent}) == 60


def test_non_finite_delta_is_rejected_in_a_dp_round() -> None:
    delta = np.full(sum(SIZES), np.nan, dtype=np.float32)
    with pytest.raises(NonFiniteDeltaError):
        prepared(trained(delta), plan_of(Mechanism.COORDINATOR), np.random.default_rng(1))


@pytest.mark.parametrize("result", [TrainingDeclinedError(DeclineReason.DIVERGED, "loss nan"), "not finite"])
def test_diverged_training_sends_a_zero_update_in_a_dp_round(result: Any) -> None:
    if result == "not finite":
        result = Trained(delta=np.full(sum(SIZES), np.nan, "f4"), examples=1, seen=1, steps=1, training_loss=0.0)
    job = replace(training_jobs.job(), plan=training_jobs.signed(plan_of(Mechanism.COORDINATOR)), card=CARD)
    made = make_update(training_jobs.Fixed(result), job, lambda: False)
    values, _ = decode_body(bytes(made.body), dimension=made.dimension, limit=127, meta_words=made.meta_words)
    assert 55**2 < squared_norm(values) <= 65**2


def test_privacy_floor_bounds_the_combined_spending_of_all_tasks(tmp_path: Path) -> None:
    plan, ledger = plan_of(Mechanism.DEVICES), Ledger(tmp_path / "ledger", disk=Disk())
    assert plan.privacy is not None
    rules, fresh = DifferentialPrivacy(plan, plan.privacy), PrivacySpending()
    once = rules.debit(fresh, Digest(b"1" * 32), None, b"")
    ledger.save("demo", once, "camera")
    ledger.save("another", once)
    others, epsilon = ledger.in_other_tasks("demo", ""), spent_epsilon(once.cost, 1e-6)
    assert (others.participations, ledger.in_other_tasks("demo", "camera").participations) == (1, 0)
    assert ledger.in_other_tasks("demo", "", inherited=1).participations == 0
    roomy = PrivacyFloor(max_epsilon=8.0, max_delta=1e-6, max_participations=2)
    assert rules.rejection(fresh, Digest(b"2" * 32), roomy, others) is None
    for floor in (replace(roomy, max_epsilon=epsilon), replace(roomy, max_participations=1)):
        assert rules.rejection(fresh, Digest(b"2" * 32), floor) is None
        found = rules.rejection(fresh, Digest(b"2" * 32), floor, others)
        assert found is not None
        assert found[0] is DeclineReason.PRIVACY_BUDGET
