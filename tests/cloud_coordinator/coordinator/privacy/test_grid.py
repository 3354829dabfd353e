"""Settings become a plan's grid and noise."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.plans import flat_plan

from fleetfed.cloud_coordinator.coordinator.privacy.grid import privacy_of, quantization_of
from fleetfed.cloud_coordinator.coordinator.settings.privacy import (
    CoordinatorNoise,
    DeviceNoise,
    GatewayNoise,
    PrivacyConfig,
)
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.config import build
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.privacy.clipping import clip_and_round, squared_norm
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import Mode, Plan, Quorum
from fleetfed.shared.wire.privacy import Mechanism

pytest.importorskip("dp_accounting")

KINDS: dict[Mechanism, PrivacyConfig] = {
    each.mechanism: each for each in (CoordinatorNoise(), GatewayNoise(), DeviceNoise(honest=20))
}


SECURE = (Mechanism.DEVICES, Mechanism.GATEWAYS)


def plan_of(settings: PrivacyConfig, *, sizes: tuple[int, ...] = (3000, 62), cohort: int = 100) -> Plan:
    privacy = privacy_of(settings, sum(sizes))
    quantization = quantization_of(settings, privacy, dimension=sum(sizes), tensors=len(sizes), cohort_cap=cohort)
    secure = SecureAggregation(seal_key=bytes(32), minimum_cohort=25) if settings.mechanism in SECURE else None
    return flat_plan(
        round=1,
        model_version=1,
        model_sha256=bytes(32),
        dimension=sum(sizes),
        quantization=quantization,
        quorum=Quorum(cohort_cap=cohort),
        mode=Mode.PLAIN if secure is None else Mode.SECURE,
        secure=secure,
        opened=1,
        deadline=2,
        expires=3,
        nonce=bytes(16),
        privacy=privacy,
    )


@pytest.mark.parametrize("mechanism", list(Mechanism))
@pytest.mark.parametrize("dimension", [70, 3062, 582_026])
@pytest.mark.long
def test_settings_make_a_plan_that_devices_accept(mechanism: Mechanism, dimension: int) -> None:
    settings = replace(KINDS[mechanism], clip=0.7)
    plan = plan_of(settings, sizes=(dimension - 7, 7))
    scheme = derive_scheme(plan, (dimension - 7, 7))
    assert scheme.ring.capacity >= 100
    assert plan.privacy is not None
    assert plan.privacy.epsilon <= settings.epsilon
    # A delta as long as the clip passes whole, and one of ten times its length as long as the clip.
    rng = np.random.default_rng(1)
    delta = rng.normal(size=dimension)
    delta *= 0.699 / np.linalg.norm(delta)
    for factor, beyond in ((1.0, False), (10.0, True)):
        made = clip_and_round(delta * factor, scheme.grid, clip=plan.privacy.clip, rng=rng)
        assert made.was_clipped is beyond
        real = made.values * np.repeat([clip / scheme.grid.limit for clip in scheme.grid.clips], scheme.grid.sizes)
        assert np.linalg.norm(real) == pytest.approx(0.7, rel=0.02)
        assert squared_norm(made.values) <= plan.privacy.clip**2


def test_explicit_noise_multiplier_is_kept_and_its_epsilon_reported() -> None:
    privacy = privacy_of(CoordinatorNoise(noise_multiplier=5.0, participations=50), 582_026)
    assert privacy.noise_multiplier == 5.0
    assert privacy.epsilon == pytest.approx(7.286, abs=2e-3)


def test_plan_clip_includes_the_rounding_margin() -> None:
    privacy = privacy_of(CoordinatorNoise(resolution=0.75), 10_000)
    assert privacy.clip > 0.75 * 100 * 1.2


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"mechanism": Mechanism.DEVICES}, "honest"),
        ({"honest": 4}, "use privacy.honest with mechanism = 'devices'"),
    ],
)
def test_settings_that_contradict_each_other_are_rejected(change: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        build(RoundConfig, {"privacy": change}, where="test")
