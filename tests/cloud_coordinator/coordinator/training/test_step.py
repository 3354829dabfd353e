"""One step: what it makes, that it repeats, and what it rejects."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import round_config
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import small_model

from fleetfed.cloud_coordinator.coordinator.config import (
    ClipConfig,
    CoordinatorConfig,
    OptimizerConfig,
    OptimizerName,
    PatchConfig,
)
from fleetfed.cloud_coordinator.coordinator.storage.tables import History, Origin, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.clips import first_clips
from fleetfed.cloud_coordinator.coordinator.training.plan import make_plan, training_purpose
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.cloud_coordinator.coordinator.training.step import (
    Step,
    StepBase,
    StepError,
    StepSettings,
    ring_of,
    take_step,
)
from fleetfed.shared.aggregate.accumulator import Accumulator
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.errors import StorageError
from fleetfed.shared.model.card import ModelCard, TensorKind
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Plan, Training

FILE, CARD = small_model()
CLIPS = first_clips(read_weights(FILE, CARD.table), CARD, ClipConfig())
BASE = VersionRecord(
    version=1,
    parent=0,
    origin=Origin.PUBLISHED,
    name="small",
    sha256=hashlib.sha256(FILE).digest(),
    size=len(FILE),
    file=b"f" * 32,
    card=b"c" * 32,
    card_ref=make_publishable(b"x").ref,
    created=0,
    clips=CLIPS,
)
PLAN = make_plan(
    round_config(weight_cap=50),
    training_purpose(round_config(weight_cap=50), base=BASE, card=CARD, history=History(since=1, rounds=0)),
    number=1,
    tiers=1,
    now=1,
    nonce=bytes(16),
)
RING = ring_of(PLAN, CARD)
UPDATES = ScriptedGateway(SignedFleet(), "n", ["d0", "d1", "d2"]).train(PLAN, Digest(b"h" * 32), RING)


def config(name: OptimizerName = OptimizerName.FEDAVG, **patch: Any) -> CoordinatorConfig:
    return CoordinatorConfig(
        identity=Path(),
        state=Path(),
        broker=Endpoint(host="localhost"),
        optimizer=OptimizerConfig(name=name, learning_rate=0.5),
        patch=PatchConfig(**patch),
    )


def step(
    settings: CoordinatorConfig,
    state: ServerState | None = None,
    *,
    plan: Plan = PLAN,
    card: ModelCard = CARD,
    largest: float = 0.0,
    factor: float = 1.0,
) -> Step:
    total = Accumulator(RING, capacity=10)
    for update in UPDATES:
        total.accumulate(update.values, update.meta)
    return take_step(
        total.report(),
        plan=plan,
        base=StepBase(file=FILE, card=card, state=state or ServerState(), clips=CLIPS),
        settings=StepSettings(
            config=settings, optimizer=str(settings.optimizer.name), max_step=largest, step_factor=factor
        ),
    )


def test_applying_the_patch_reproduces_the_new_version() -> None:
    made = step(config())
    assert bytes(apply_patch(FILE, CARD.table, made.patched.patch)) == made.patched.file
    assert hashlib.sha256(made.patched.file).digest() == made.patched.target_sha256


def test_step_with_16_bit_patch_equals_the_weighted_mean() -> None:
    made = step(config(bits=16))
    weights = np.array([float(update.meta[1]) for update in UPDATES])
    limit = RING.limit(1)
    expected = np.zeros(CARD.parameters)
    at = 0
    for slot, clip in zip(CARD.tensors, CLIPS.clips, strict=True):
        for update in UPDATES:
            # What a device sends is already scaled by its share of the weight cap.
            expected[at : at + slot.size] += update.values[at : at + slot.size] * clip / limit
        at += slot.size
    expected *= 0.5 * 50 / weights.sum()
    moved = read_weights(made.patched.file, CARD.table) - read_weights(FILE, CARD.table)
    assert np.allclose(moved, expected, atol=np.abs(expected).max() * 2e-3)


def test_step_is_deterministic_for_every_optimizer() -> None:
    for name in OptimizerName:
        first, second = step(config(name)), step(config(name))
        assert first.patched.file == second.patched.file
        assert first.patched.patch == second.patched.patch
        assert first.state.encode() == second.state.encode()


def test_stored_server_state_carries_over_to_the_next_step() -> None:
    first = step(config(OptimizerName.MOMENTUM))
    stored = ServerState.decode(first.state.encode())
    assert stored.residual is not None
    again, anew = step(config(OptimizerName.MOMENTUM), stored), step(config(OptimizerName.MOMENTUM))
    assert again.patched.file != anew.patched.file


def test_changing_optimizer_resets_its_state_but_keeps_the_residual() -> None:
    momentum = step(config(OptimizerName.MOMENTUM)).state
    fresh = step(config(OptimizerName.ADAM), replace(momentum, optimizer=b"", name=""))
    assert step(config(OptimizerName.ADAM), momentum).patched.file == fresh.patched.file


def test_server_state_of_format_1_continues_like_the_same_state_of_today() -> None:
    state = step(config(OptimizerName.MOMENTUM)).state
    old = ServerState.decode(msgpack.packb([1, state.name, state.optimizer, state.residual.astype("<f4").tobytes()]))
    assert old.encode() == replace(state, is_residual_random=True).encode()


def test_corrupt_server_state_raises_storage_error() -> None:
    with pytest.raises(StorageError, match="corrupt"):
        ServerState.decode(b"\x93\x02\x02")
    state = replace(step(config(OptimizerName.ADAM)).state, optimizer=b"short")
    with pytest.raises(StorageError):
        step(config(OptimizerName.ADAM), state)


def test_a_residual_of_another_model_is_rejected() -> None:
    with pytest.raises(StepError, match="cannot be applied"):
        step(config(), ServerState(residual=np.zeros(3, dtype=np.float32)))


@pytest.mark.parametrize("name", OptimizerName)
def test_moving_statistics_are_averaged_regardless_of_optimizer(name: OptimizerName) -> None:
    card = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.MEAN))
    plain = step(replace(config(bits=8), optimizer=OptimizerConfig(name=OptimizerName.FEDAVG)))
    expected = read_weights(plain.patched.file, CARD.table) - read_weights(FILE, CARD.table)
    first = step(config(name), card=card)
    second = step(config(name), replace(first.state, residual=None), card=card)
    for made in (first, second):
        moved = read_weights(made.patched.file, CARD.table) - read_weights(FILE, CARD.table)
        assert np.allclose(moved[-5:], expected[-5:], atol=np.abs(expected[-5:]).max() / 10)


def test_frozen_statistics_do_not_move() -> None:
    card = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.VARIANCE))
    plan = changed_plan(PLAN, training=Training(live_statistics=False))
    moved = read_weights(step(config(), plan=plan, card=card).patched.file, CARD.table) - read_weights(FILE, CARD.table)
    assert moved[:-5].any()
    assert not moved[-5:].any()


def test_a_step_above_the_policys_bound_is_scaled_down_except_for_the_moving_statistics() -> None:
    card = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.MEAN))
    free = step(config(bits=16), card=card)
    bounded = step(config(bits=16), card=card, largest=free.moved / 4)
    assert free.moved / 8 < bounded.moved <= free.moved / 4
    before = read_weights(FILE, CARD.table)[-5:]
    expected = read_weights(free.patched.file, CARD.table)[-5:] - before
    assert expected.any()
    assert read_weights(bounded.patched.file, CARD.table)[-5:] - before == pytest.approx(expected)


def change_of(made: Step) -> Any:
    return read_weights(made.patched.file, CARD.table) - read_weights(FILE, CARD.table)


@pytest.mark.parametrize("name", OptimizerName)
@pytest.mark.parametrize("largest", [0.0, 1e-3])
def test_cooldown_scales_only_the_trained_weights(name: OptimizerName, largest: float) -> None:
    card = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.MEAN))
    full, cooled = (step(config(name, bits=16), card=card, largest=largest, factor=factor) for factor in (1, 0.25))
    quarter = change_of(full)[:-5] / 4
    assert np.allclose(change_of(cooled)[:-5], quarter, atol=np.abs(quarter).max() / 1000)
    assert np.array_equal(change_of(cooled)[-5:], change_of(full)[-5:])
    assert cooled.moved == pytest.approx(full.moved, rel=0.01)
    assert (cooled.state.optimizer, cooled.limits) == (full.state.optimizer, full.limits)


NESTEROV = config(OptimizerName.NESTEROV, bits=16)


def with_momentum(rounds: int = 8) -> ServerState:
    """Return Nesterov's state after some rounds with the same sum."""
    state = ServerState()
    for _ in range(rounds):
        state = replace(step(NESTEROV, state).state, residual=None)
    return state


def length_of(made: Step) -> float:
    return float(np.sqrt(np.mean(np.square(change_of(made)))))


def test_step_with_momentum_is_reported_to_the_guard_without_it() -> None:
    plain, accelerated = step(NESTEROV), step(NESTEROV, with_momentum(), factor=0.5)
    assert length_of(accelerated) == pytest.approx(0.5 * 3 * length_of(plain), rel=0.01)
    assert accelerated.moved == pytest.approx(plain.moved, rel=0.01)


def test_bound_that_trims_only_the_momentum_restarts_it_without_a_warning() -> None:
    plain = step(NESTEROV)
    trimmed = step(NESTEROV, with_momentum(), largest=2 * plain.moved)
    assert plain.moved < length_of(trimmed) <= 2 * plain.moved
    assert Limit.LARGEST_STEP not in trimmed.limits
    assert step(NESTEROV, replace(trimmed.state, residual=None)).patched.file == plain.patched.file


@pytest.mark.parametrize("rounds", [0, 8])
def test_bound_below_the_rounds_own_step_restarts_the_momentum_and_is_reported(rounds: int) -> None:
    plain = step(NESTEROV)
    bounded = step(NESTEROV, with_momentum(rounds), largest=plain.moved / 2)
    assert length_of(bounded) <= plain.moved / 2
    assert bounded.moved <= plain.moved / 2
    assert Limit.LARGEST_STEP in bounded.limits
    assert step(NESTEROV, replace(bounded.state, residual=None)).patched.file == plain.patched.file


def test_moving_statistics_do_not_decide_a_restart() -> None:
    card = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.MEAN))
    first = step(NESTEROV, card=card)
    velocity = np.frombuffer(first.state.optimizer[-8 * CARD.parameters :], "<f8")
    assert velocity[:-5].any()
    assert not velocity[-5:].any()


@pytest.mark.parametrize("is_random", [False, True])
def test_server_state_keeps_whether_its_residual_is_random(is_random: bool) -> None:
    assert ServerState.decode(ServerState(is_residual_random=is_random).encode()).is_residual_random is is_random
