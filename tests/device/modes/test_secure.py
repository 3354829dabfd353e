"""Masked updates of a device: what it believes of a secure plan, and what its bytes are."""

from __future__ import annotations

import dataclasses
import itertools
import os
from dataclasses import replace
from typing import Any
from unittest import mock

import numpy as np
import pytest
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import manifest_of, plan_for

from fleetfed.device import update
from fleetfed.device.incoming.receiver import DeviceReceiver
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round.events import CosignArrived, PlanVerdict, PreparedUpdate, SignUpdate
from fleetfed.device.training.trainer import Trained
from fleetfed.models import zoo
from fleetfed.shared.aggregate.body import decode_body
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.secure import masking
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, Policy, PrivacyFloor
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import Digest, MessageKind
from fleetfed.shared.wire.masking import Cosign
from fleetfed.shared.wire.messages import Mode, Plan
from fleetfed.shared.wire.privacy import Mechanism, Privacy
from fleetfed.shared.wire.update import SEALED_KEY_BYTES, UpdateExtension

NOW = unix_ms()
MODEL = zoo.load("digits", seed=1)
CARD = MODEL.card
SIZES = tuple(slot.size for slot in CARD.tensors)
FLEET = SignedFleet(policy=UNRESTRICTED_POLICY, live=True)
DEVICE = FLEET.identity("d-1", Role.DEVICE)
COORDINATOR = FLEET.signer("coordinator", Role.COORDINATOR, "_")
GATEWAY_IDENTITY = FLEET.identity("g-north", Role.GATEWAY)
GATEWAY = FLEET.signer("g-north")
SITE = FLEET
COSIGN_TOPIC, PLAN_TOPIC = "ff1/demo/north/b/cosign", "ff1/demo/north/b/plan"
PLAN_HASH = Digest(b"p" * 32)
SMALL_ORDER = bytes(32)


def plan(site: SignedFleet = SITE, **changes: Any) -> Plan:
    manifest, _ = manifest_of(MODEL.data, CARD, version=1, sha256=b"m" * 32)
    return plan_for(CARD, manifest, **{"mode": Mode.SECURE, "secure": site.secure(), **changes})


def receiver(policy: Policy | None = None) -> Any:
    """A new receiver; `Any`, since each test knows which event it gets."""
    verifier = FLEET.verifier()
    if policy is not None:
        verifier.policy = policy
    return DeviceReceiver(verifier, DEVICE.certificate, on_revocations=lambda _: None)


def judged(asked: Plan, policy: Policy | None = None) -> PlanVerdict:
    """The verdict that comes with the signed plan."""
    message = COORDINATOR.sign(MessageKind.PLAN, asked, now=NOW, round=asked.round)
    event = receiver(policy).receive(PLAN_TOPIC, message.encode(), NOW)
    assert event.plan.plan == asked
    verdict: PlanVerdict = event.verdict
    return verdict


# --- Plans ------------------------------------------------------------------------------------------------------------


def test_a_good_secure_plan_is_accepted() -> None:
    assert judged(plan()) == PlanVerdict()


@pytest.mark.parametrize(
    ("policy", "changes", "rule"),
    [
        (
            replace(UNRESTRICTED_POLICY, modes=(Mode.SECURE,)),
            {"mode": Mode.PLAIN, "secure": None},
            "mode plain is not allowed",
        ),
        (replace(UNRESTRICTED_POLICY, minimum_cohort=5), {}, "minimum_cohort is 2"),
        (replace(UNRESTRICTED_POLICY, minimum_owners=2), {}, "minimum_owners is 1"),
        (
            replace(UNRESTRICTED_POLICY, version=3),
            {"policy": 2},
            "the plan was made under policy 2, but the active policy is 3",
        ),
    ],
)
def test_plan_below_the_policy_is_rejected_with_the_violated_rule(
    policy: Policy, changes: dict[str, Any], rule: str
) -> None:
    verdict = judged(plan(**changes), policy)
    assert verdict.reason is RejectReason.BELOW_POLICY
    assert verdict.detail.startswith(rule)


def test_default_policy_rejects_plans_that_weaken_secure_aggregation() -> None:
    good = plan()
    assert good.secure is not None
    good = replace(
        good,
        secure=replace(good.secure, minimum_cohort=5),
    )
    assert judged(good, Policy()) == PlanVerdict()
    assert good.secure is not None
    for hostile in (
        replace(good, mode=Mode.PLAIN, secure=None),
        replace(good, secure=replace(good.secure, minimum_cohort=4)),
        good.with_train(training=replace(good.train.training, keep_state=True)),
    ):
        assert judged(hostile, Policy()).reason is RejectReason.BELOW_POLICY


def test_plan_verdict_includes_the_privacy_floor_of_the_policy() -> None:
    floor = PrivacyFloor(max_participations=4)
    assert judged(plan(), replace(UNRESTRICTED_POLICY, privacy=floor)).floor == floor


@pytest.mark.parametrize("changes", [{"secure": None}, {"mode": Mode.PLAIN}])
def test_plan_with_inconsistent_mode_and_secure_settings_is_rejected(changes: dict[str, Any]) -> None:
    assert judged(plan(**changes)).reason is RejectReason.WRONG_SHAPE


def test_dp_plan_without_uniform_weights_is_rejected() -> None:
    noisy = Privacy(
        mechanism=Mechanism.COORDINATOR,
        clip=100.0,
        noise_multiplier=1.0,
        max_participations=2,
        epsilon=10.0,
        delta=1e-6,
    )
    verdict = judged(plan(privacy=noisy))
    assert verdict.reason is RejectReason.WRONG_SHAPE
    assert "uniform weights" in verdict.detail


def test_plan_with_a_small_order_coordinator_key_is_rejected() -> None:
    assert judged(plan(secure=SITE.secure(seal_key=SMALL_ORDER))).reason is RejectReason.BAD_BOX


# --- Cosignatures -----------------------------------------------------------------------------------------------------


def rejected(payload: bytes, now: int = NOW) -> RejectReason:
    with pytest.raises(RemoteProtocolError) as caught:
        receiver().receive(COSIGN_TOPIC, payload, now)
    return caught.value.reason


def test_the_own_gateways_cosignature() -> None:
    asked = plan()
    message = SITE.cosign(asked, PLAN_HASH, GATEWAY)
    assert receiver().receive(COSIGN_TOPIC, message.encode(), NOW) == CosignArrived(
        round=1, plan=PLAN_HASH, seal_key=SITE.seal("g-north").public, expires=message.header.fields.expires_at
    )


def test_cosignatures_of_others() -> None:
    asked = plan()
    south = FLEET.signer("g-south", Role.GATEWAY, "south")
    assert rejected(SITE.cosign(asked, PLAN_HASH, south).encode()) is RejectReason.WRONG_SITE
    for role in (Role.COORDINATOR, Role.DEVICE, Role.OPERATOR):
        liar = FLEET.signer(f"x-{role.name.lower()}", role)
        assert rejected(SITE.cosign(asked, PLAN_HASH, liar).encode()) is RejectReason.WRONG_ROLE
    stranger = SignedFleet(live=True).signer("g-north", Role.GATEWAY)
    assert rejected(SITE.cosign(asked, PLAN_HASH, stranger).encode()) is RejectReason.BAD_CERTIFICATE


def test_a_cosignature_that_is_late_changed_or_weak() -> None:
    asked = plan()
    good = SITE.cosign(asked, PLAN_HASH, GATEWAY).encode()
    assert rejected(good, unix_ms() + 90_001) is RejectReason.EXPIRED
    assert rejected(good[:-1] + bytes([good[-1] ^ 1])) is RejectReason.BODY_MISMATCH
    weak = Cosign(plan=PLAN_HASH, seal_key=SMALL_ORDER)
    assert rejected(GATEWAY.sign(MessageKind.COSIGN, weak, now=NOW, round=1).encode()) is RejectReason.BAD_BOX


# --- Updates ----------------------------------------------------------------------------------------------------------


def trained(seed: int, scale: float = 0.02) -> Trained:
    delta = np.random.default_rng(seed).normal(0, scale, CARD.parameters).astype(np.float32)
    return Trained(delta=delta, examples=90, seen=90, steps=1, training_loss=0.5)


def prepared(asked: Plan, seed: int = 1, scale: float = 0.02) -> PreparedUpdate:
    signed = SignedPlan(asked, PLAN_HASH)
    return update.prepare(trained(seed, scale), signed, CARD, rng=np.random.default_rng(7))


def order(site: SignedFleet, asked: Plan, made: PreparedUpdate | None = None) -> SignUpdate:
    return SignUpdate(
        SignedPlan(asked, PLAN_HASH),
        made or prepared(asked),
        site.seal("g-north").public,
    )


def frozen(seed: int = 1) -> Any:
    """Randomness of a board whose generator does not work: the same after every start."""
    rng = np.random.default_rng(seed)
    return rng.bytes


def signed(
    site: SignedFleet,
    asked: Plan,
    *,
    hedge: bytes = b"e" * 32,
    seed: int = 1,
    scale: float = 0.02,
) -> SignedMessage:
    signer = DEVICE.signer(sequence=itertools.count(1).__next__, randomness=frozen())
    made = order(site, asked, prepared(asked, seed, scale))
    with mock.patch.object(os, "urandom", frozen(2)):
        return update.sign(made, signer=signer, now=NOW, hedge=lambda: hedge)


def test_unmasked_update_equals_the_plain_update() -> None:
    asked = plan()
    message = signed(SITE, asked)
    FLEET.verifier().header(message.header, kind=MessageKind.UPDATE, now=NOW, sender="d-1")
    ring = derive_scheme(asked, SIZES).ring
    values, meta = SITE.open_update(message.header, message.body, ring)
    plain = prepared(dataclasses.replace(asked, mode=Mode.PLAIN, secure=None))
    assert isinstance(plain.body, bytes)
    wanted, wanted_meta = decode_body(
        plain.body,
        dimension=asked.train.dimension,
        limit=7,
        meta_words=plain.meta_words,
    )
    np.testing.assert_array_equal(values, wanted)
    ring.meta.clear_blinded_holdout(meta)
    np.testing.assert_array_equal(meta, wanted_meta)


def test_secure_update_header_specifies_mode_suite_boxes_and_body_size() -> None:
    asked = plan(SITE)
    message = signed(SITE, asked)
    extension = UpdateExtension.decode(message.header)
    ring = derive_scheme(asked, SIZES).ring
    header = message.header.fields
    assert extension.mode == 1
    assert [len(box) for box in extension.boxes] == [SEALED_KEY_BYTES] * 2
    assert header.body_size == header.raw_size == masking.body_size(ring.layout.n_words) == len(message.body)
    assert not header.compressed


def test_masked_updates_have_equal_length_and_balanced_bits() -> None:
    asked = plan()
    messages = [signed(SITE, asked, seed=seed, scale=scale) for seed, scale in ((1, 0.02), (2, 0.0), (3, 10.0))]
    assert len({len(message.encode()) for message in messages}) == 1
    for message in messages:
        bits = np.unpackbits(np.frombuffer(message.body, dtype=np.uint8))
        assert abs(bits.mean() - 0.5) < 0.01


def test_masking_overwrites_the_plaintext_words_in_place() -> None:
    asked = plan()
    made = prepared(asked)
    assert not isinstance(made.body, bytes)
    before = made.body.copy()
    update.sign(order(SITE, asked, made), signer=FLEET.signer("d-1"), now=NOW, hedge=lambda: bytes(32))
    assert np.count_nonzero(made.body == before) < 3


def test_mask_seeds_differ_per_hedge_secret_even_if_the_rng_repeats() -> None:
    asked = plan(SITE)
    ones, others = signed(SITE, asked), signed(SITE, asked, hedge=b"f" * 32)
    assert ones.header.fields.message_id == others.header.fields.message_id, "everything else is the same"

    assert masking.open_seed(ones.header, SITE.seal()) != masking.open_seed(others.header, SITE.seal())


def test_mask_seeds_differ_per_header_even_if_the_rng_repeats() -> None:
    """A card that was copied with its hedge secret: what is signed anew has another sequence number."""
    asked, hedge = plan(), b"e" * 32
    signer = DEVICE.signer(sequence=itertools.count(1).__next__, randomness=lambda size: bytes(size))
    with mock.patch.object(os, "urandom", lambda size: bytes(size)):
        made = [update.sign(order(SITE, asked), signer=signer, now=NOW, hedge=lambda: hedge) for _ in range(2)]
    seeds = {masking.open_seed(each.header, SITE.seal()) for each in made}
    assert len(seeds) == 2


def test_plain_updates_carry_no_boxes() -> None:
    asked = plan(mode=Mode.PLAIN, secure=None)
    message = update.sign(order(SITE, asked), signer=FLEET.signer("d-1"), now=NOW, hedge=lambda: bytes(32))
    extension = UpdateExtension.decode(message.header)
    assert (extension.mode, extension.boxes) == (0, ())
