"""Test a round in each mode, even those that the device's policy forbids: it can change without an upgrade."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.device.dry_run import TRIAL_NAME
from fleetfed.device.dry_run.fleet import ScriptedFleet, Subject, scripted_fleet
from fleetfed.device.dry_run.watch import JobFailedError
from fleetfed.device.modes.plan import select_mode
from fleetfed.device.training.trainer import Floats, Trained, TrainingTask
from fleetfed.shared.aggregate.body import decode_body
from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.round_scheme import Scheme, derive_scheme
from fleetfed.shared.secure import masking, prg
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.wire.envelope import Digest, MessageKind, SignedHeader
from fleetfed.shared.wire.masking import Cosign, SecureAggregation
from fleetfed.shared.wire.messages import Mode, Outcome, Plan, Quantization, Quorum, RoundEnd, TrainPurpose
from fleetfed.shared.wire.privacy import Mechanism, Privacy
from fleetfed.shared.wire.results import Results, RoundResult, short_id

_ROUND_DURATION_MS: Final = 3_600_000
_SKETCH_SLOTS: Final = 64
_MIN_QUANTIZED_COSINE_SIMILARITY: Final = 0.8
"""The required similarity between a delta and its quantized update. Rounding alone keeps it above 0.95."""
_MIN_VALUES_FOR_NOISE_CHECK: Final = 16
"""With at least this many values, the noise is certain to have a larger norm than the update."""


def synthetic_delta(card: ModelCard) -> Floats:
    """Return the same values between -0.25 and 0.25 each time, of shape (parameters,)."""
    delta = np.random.default_rng(0).random(card.parameters, dtype=np.float32)
    delta -= 0.5
    delta /= 2
    return delta


class SyntheticTrainer:
    """A trainer that needs no data. A dry run thus works on a device without examples, and reveals none."""

    def prepare(self, card: ModelCard) -> str:
        """Describe the data, as `Trainer.prepare` specifies."""
        return "made up"

    def train(self, task: TrainingTask) -> Trained:
        """Return `synthetic_delta`."""
        return Trained(delta=synthetic_delta(task.card), examples=1, seen=1, steps=1, training_loss=1.0)


def plain_plan(card: ModelCard, *, sha256: bytes = bytes(32), now: Milliseconds = 0) -> Plan:
    """Return a plan for version 1 of a model. Its round is 0, which no real round has."""
    quantization = Quantization(bits=6, lane_bits=8, clips=(1.0,) * len(card.tensors), weight_cap=1)
    purpose = TrainPurpose(
        model_version=1, model_sha256=sha256, dimension=card.parameters, metric=card.metric, quantization=quantization
    )
    end = now + _ROUND_DURATION_MS
    return Plan(
        round=0, purpose=purpose, quorum=Quorum(cohort_cap=2), opened=now, deadline=end, expires=end, nonce=bytes(16)
    )


def try_masking(subject: Subject) -> None:
    """Let the device answer plans, and open each update as gateway and coordinator would together.

    Raises:
        FleetFedError: An update is missing or wrong. A broken FleetFed release may also raise anything else.
    """
    card = subject.card
    coordinator = SealSecret.from_bytes(os.urandom(32))
    gateway = SealSecret.from_bytes(os.urandom(32))
    with scripted_fleet(subject, SyntheticTrainer()) as fleet:
        plain = plain_plan(card, sha256=fleet.install_first(subject).sha256, now=fleet.now())
        for number, variant in enumerate(_plan_variants(plain, card, coordinator.public), start=1):
            plan = replace(variant, round=number)
            plan_hash = _open_round(fleet, plan, gateway.public)
            header, body = fleet.accept_update()
            scheme = derive_scheme(plan, tuple(slot.size for slot in card.tensors))
            if not select_mode(plan).secrecy.is_masked:
                grid = scheme.grid
                values, _ = decode_body(
                    body, dimension=grid.dimension, limit=grid.limit, meta_words=scheme.ring.meta.words
                )
            else:
                values = _unmask(header, body, scheme, gateway=gateway, coordinator=coordinator)
            if plan.privacy is None:
                _check_values(values, scheme, card)
            else:
                _check_privacy(values, plan.privacy, fleet)
            _end_round(fleet, number, plan_hash)


def _plan_variants(plain: Plan, card: ModelCard, seal_key: bytes) -> Iterator[Plan]:
    secure = replace(plain, mode=Mode.SECURE, secure=SecureAggregation(seal_key=seal_key))
    yield secure
    yield plain
    sketched = secure.with_train(sketch=tuple(min(slot.size, _SKETCH_SLOTS) for slot in card.tensors))
    yield sketched
    privacy = Privacy(
        mechanism=Mechanism.DEVICES,
        clip=4 * math.sqrt(sketched.train.coordinates),
        noise_multiplier=4.0,
        max_participations=1,
        honest=2,
        epsilon=8.0,
        delta=1e-6,
    )
    yield sketched.with_train(privacy=privacy, quantization=replace(plain.train.quantization, bits=16, lane_bits=32))


def _open_round(fleet: ScriptedFleet, plan: Plan, gateway_key: bytes) -> Digest:
    now = fleet.now()
    signed = fleet.keys.coordinator.sign(MessageKind.PLAN, plan, now=now, round=plan.round, lifetime=_ROUND_DURATION_MS)
    fleet.broadcast(signed)
    if select_mode(plan).secrecy.is_masked:
        cosign = Cosign(plan=signed.header.hash, seal_key=gateway_key)
        fleet.broadcast(
            fleet.keys.gateway.sign(MessageKind.COSIGN, cosign, now=now, round=plan.round, lifetime=_ROUND_DURATION_MS)
        )
    return signed.header.hash


def _end_round(fleet: ScriptedFleet, number: int, plan_hash: Digest) -> None:
    results = Results(rounds=(RoundResult(round=number, plan=short_id(plan_hash), version=2),))
    end = RoundEnd(round=number, plan=plan_hash, outcome=Outcome.COMMITTED, version=2)
    fleet.broadcast(
        fleet.keys.gateway.sign(MessageKind.RESULTS, results, now=fleet.now()),
        fleet.keys.coordinator.sign(MessageKind.ROUND_END, end, now=fleet.now(), round=number),
    )
    fleet.watch.wait(
        lambda: any(answer.round == number and answer.version for answer in fleet.store.outcomes()),
        "record a round's result",
    )


def _unmask(
    header: SignedHeader, body: memoryview, scheme: Scheme, *, gateway: SealSecret, coordinator: SealSecret
) -> Values:
    layout = scheme.ring.layout
    masked = masking.open_words(header, body, secret=gateway, n_words=layout.n_words)
    key = masking.mask_key(masking.open_seed(header, coordinator), masking.binding_of(header))
    mask = prg.sum_masks([key], layout.n_words)
    if not mask.any():
        raise JobFailedError("the mask of an update is all zeros, so the gateway could read it")
    values, _ = layout.unpack(masked - mask)
    return values


def _check_values(values: Values, scheme: Scheme, card: ModelCard) -> None:
    expected = scheme.sketch(synthetic_delta(card))
    actual = values.astype(np.float32)
    if not np.dot(actual, expected) > _MIN_QUANTIZED_COSINE_SIMILARITY * np.linalg.norm(actual) * np.linalg.norm(
        expected
    ):
        raise JobFailedError("an opened update differs from the result of its training")


def _check_privacy(values: Values, privacy: Privacy, fleet: ScriptedFleet) -> None:
    if values.size >= _MIN_VALUES_FOR_NOISE_CHECK and np.linalg.norm(values) <= privacy.clip:
        raise JobFailedError("an update with differential privacy has no noise")
    if fleet.store.spending(TRIAL_NAME).participations != 1:
        raise JobFailedError("an update with differential privacy is missing from the privacy ledger")
