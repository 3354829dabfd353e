"""The planner: what it says follows from the budget."""

from __future__ import annotations

import math

import pytest

from fleetfed.cloud_coordinator.coordinator.privacy import planner
from fleetfed.cloud_coordinator.coordinator.privacy.planner import PlannedFleet
from fleetfed.cloud_coordinator.coordinator.settings.privacy import (
    CoordinatorNoise,
    DeviceNoise,
    GatewayNoise,
)
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.privacy import Mechanism

dpa = pytest.importorskip("dp_accounting")
FLEET = PlannedFleet(devices=2000, cohort=200, rounds=100, parameters=6090)


def test_planned_noise_matches_dp_accounting() -> None:
    found = planner.plan(CoordinatorNoise(participations=16), FLEET)
    assert found["noise_multiplier"] == pytest.approx(dpa.get_sigma_gaussian(8.0, 1e-6) * 4, rel=2e-3)
    assert 7.9 < found["epsilon"] <= 8.0
    # One coordinate of the mean: z * clip / cohort, but for what rounding adds.
    assert found["sigma_per_weight"] == pytest.approx(found["noise_multiplier"] / 200, rel=0.01)
    ratio = found["noise_multiplier"] * math.sqrt(6090) / 200
    assert found["noise_to_signal_round"] == pytest.approx(ratio, rel=1e-6)
    assert found["noise_to_signal_run"] == pytest.approx(ratio / 10, rel=1e-6)
    assert found["warnings"] == []


@pytest.mark.long
def test_plan_reports_the_threat_model_of_each_mechanism() -> None:
    for config, knows in (
        (CoordinatorNoise(participations=12), "exact sums"),
        (GatewayNoise(participations=12), "gateway's noise"),
        (DeviceNoise(participations=12, honest=160), "devices' noise"),
    ):
        found = planner.plan(config, FLEET)
        rows = {row["who"]: row["learns"] for row in found["adversaries"]}
        assert set(rows) == {
            "device owner",
            "broker",
            "gateway",
            "coordinator",
            "gateway and coordinator",
            "public",
        }
        assert knows in rows["coordinator"]
        assert "every update" in rows["gateway and coordinator"]
        # This one runs in plain mode too, where nothing is encrypted to anybody.
        plain = config.mechanism is Mechanism.COORDINATOR
        assert ("plain mode" in rows["gateway"]) == ("plain mode" in rows["broker"]) == plain
        assert ("brokers" in found["honest"]) == plain


@pytest.mark.long
def test_larger_budget_gives_lower_noise_to_signal_ratio() -> None:
    rows = planner.compare(CoordinatorNoise(participations=16), FLEET)
    ratios = [row["noise_to_signal_run"] for row in rows]
    assert ratios == sorted(ratios, reverse=True)


@pytest.mark.long
def test_planner_warns_about_weak_privacy_settings() -> None:
    loose = planner.plan(CoordinatorNoise(participations=2, delta=1e-3, separation=50, epsilon=20.0), FLEET)
    text = " ".join(loose["warnings"])
    for word in ("delta", "average", "must skip 49 rounds", "too large to be a meaningful guarantee"):
        assert word in text
    with pytest.raises(ConfigError, match="cohort"):
        PlannedFleet(devices=10, cohort=11, rounds=1, parameters=10)
    assert PlannedFleet(devices=100, cohort=100, rounds=30, parameters=10).usual_participations() == 30
    assert 10 < FLEET.usual_participations() < 20


@pytest.mark.long_cases
@pytest.mark.parametrize(("devices", "cohort", "warns"), [(50, 50, True), (500, 500, False), (5000, 500, False)])
def test_plan_warns_if_the_fleet_is_too_small_for_the_noise(devices: int, cohort: int, warns: bool) -> None:
    fleet = PlannedFleet(devices=devices, cohort=cohort, rounds=50, parameters=6090)
    found = planner.plan(GatewayNoise(participations=fleet.usual_participations()), fleet)
    assert any("too small to learn" in each for each in found["warnings"]) == warns
