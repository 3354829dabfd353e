"""Covers how the grid of the next plan follows the model and the last round."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import msgpack
import numpy as np
import pytest
from fleetfed_testing.small_models import small_model

from fleetfed.cloud_coordinator.coordinator.config import ClipConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.clips import first_clips, next_clips
from fleetfed.shared.aggregate.lanes import levels
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard, TensorKind
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Quantization, Robust, Training, TrainPurpose

CARD = small_model()[1]
WITH_VARIANCE = replace(CARD, kinds=(TensorKind.TRAINED, TensorKind.VARIANCE))
WEIGHTS = np.repeat(np.array([0.5, 0], np.float32), [slot.size for slot in CARD.tensors])
FIRST = first_clips(WEIGHTS, CARD, ClipConfig())
REACH = 4 * 0.5 * 0.1
"""The clip for these weights and for devices with a tenth of the weight cap."""


def after(
    state: ClipState = FIRST,
    *,
    step: float = 0.01,
    typical: float = 1e-4,
    clipped: float = 0.0,
    bits: int = 0,
    card: ModelCard = CARD,
    **train: Any,
) -> ClipState:
    """Return the grid after a round of 100 devices, in which one had the fraction ``clipped`` clipped."""
    meta = MetaSum(
        count=100,
        weight=10_000,
        examples=10_000,
        training_loss=1.0,
        holdout_examples=0,
        holdout_score=None,
        holdout_loss=None,
        clipped=(clipped / 100,) * 2,
        log2_rms=(math.log2(typical),) * 2,
        work=10.0,
    )
    purpose = TrainPurpose(
        model_version=1,
        model_sha256=bytes(32),
        dimension=card.parameters,
        quantization=Quantization(bits=state.bits, lane_bits=32, clips=state.clips, weight_cap=1000),
        **{"training": Training(), **train},
    )
    mean, config = np.full(card.parameters, step), ClipConfig(bits=bits)
    return next_clips(state, meta, votes=(), mean=mean, weights=WEIGHTS, train=purpose, card=card, config=config)


def test_first_clip_of_a_zero_bias_follows_the_kernels() -> None:
    assert (FIRST.bits, FIRST.clips) == (16, (0.5, 0.5))
    assert min(first_clips(0 * WEIGHTS, CARD, ClipConfig()).clips) > 0.1


def test_converged_fleet_keeps_clips_that_hold_a_large_update() -> None:
    state = FIRST
    for _ in range(50):
        state = after(state, step=1e-9, typical=1e-7)
    assert state.clips == pytest.approx((REACH, REACH))


def test_one_clipped_device_doubles_the_clip_up_to_a_ceiling_and_it_decays_afterwards() -> None:
    states = [after()]
    for _ in range(5):
        states.append(after(states[-1], clipped=1e-6))
    assert [each.clips[0] / REACH for each in states] == pytest.approx([1, 2, 4, 8, 8, 8])
    assert (states[2].at_ceiling, states[-1].at_ceiling) == (False, True)
    for _ in range(20):
        states.append(after(states[-1]))
    assert states[-1] == states[0]


@pytest.mark.parametrize("step", [3e-4, 1e-3, 1e-2])
@pytest.mark.parametrize("typical", [1e-7, 100.0])
def test_level_follows_the_step_whatever_devices_report(step: float, typical: float) -> None:
    state = after(step=step, typical=typical)
    assert 0.15 < state.clips[0] / levels(state.bits) / step <= 0.4


def test_step_that_rounded_to_zero_gets_all_bits() -> None:
    assert after(step=0).bits == 16


def test_few_fixed_bits_narrow_the_clip_to_what_they_resolve() -> None:
    state = after(step=0.001, bits=4)
    assert (state.bits, state.clips[0]) == pytest.approx((4, 0.0028))


def test_robust_rule_keeps_the_clip_near_the_typical_update() -> None:
    assert after(clipped=1.0, robust=Robust.MEDIAN).clips[0] == pytest.approx(16e-4)


def test_moving_statistics_clips_adapt_quickly_until_frozen() -> None:
    first = first_clips(WEIGHTS, WITH_VARIANCE, ClipConfig())
    loud = after(first, typical=100.0, card=WITH_VARIANCE)
    assert loud.clips[1] == 64 * first.clips[1]
    assert after(loud, card=WITH_VARIANCE, training=Training(live_statistics=False)).clips[1] == loud.clips[1]


def test_clip_state_round_trips_through_the_codec() -> None:
    assert codec.decode(ClipState, codec.encode(after()), limit=1000) == after()


@pytest.mark.parametrize("bad", [{"clips": []}, {"bits": 40}, {"clips": [math.nan]}, {"clips": [-1.0]}, {"clips": 3}])
def test_a_corrupt_state_is_rejected(bad: dict[str, Any]) -> None:
    with pytest.raises(RemoteProtocolError):
        codec.decode(ClipState, msgpack.packb({"bits": 4, "clips": [1.0]} | bad), limit=1000)


def test_clips_reject_wrong_weights_and_invalid_settings() -> None:
    with pytest.raises(ValueError, match="weights"):
        first_clips(WEIGHTS[1:], CARD, ClipConfig())
    for bad in ({"bits": 1}, {"first_bits": 17}):
        with pytest.raises(ConfigError):
            ClipConfig(**bad)
