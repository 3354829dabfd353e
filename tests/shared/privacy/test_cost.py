"""What a plan's noise is worth, without an accountant: a promise that it does not earn is seen through."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from fleetfed.shared.privacy.cost import check_promise, gaussian_delta
from fleetfed.shared.wire.privacy import Mechanism, Privacy


def privacy(mechanism: Mechanism = Mechanism.GATEWAYS, **given: Any) -> Privacy:
    defaults: dict[str, Any] = {
        "clip": 1e6,
        "noise_multiplier": 5.0,
        "max_participations": 50,
        "epsilon": 7.287,
        "delta": 1e-6,
        "honest": 8 if mechanism is Mechanism.DEVICES else 0,
    }
    return Privacy(mechanism=mechanism, **(defaults | given))


def test_gaussian_privacy_cost_matches_the_specification() -> None:
    """Section 7.3 of the specification: 50 rounds of noise 5 are worth epsilon 7.286 at delta 1e-6."""
    assert gaussian_delta(math.sqrt(50) / 5, 7.2860) == pytest.approx(1e-6, rel=2e-3)
    check_promise(privacy(), 1000)
    with pytest.raises(ValueError, match="does not achieve"):
        check_promise(privacy(epsilon=7.28), 1000)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "change",
    [
        {"epsilon": 1.0},
        {"noise_multiplier": 4.9},
        {"max_participations": 51},
        {"delta": 9e-7},
        {"delta": 0.0},
        {"clip": 20.0},
        {"epsilon": 0.0},
    ],
)
@pytest.mark.parametrize("mechanism", list(Mechanism))
def test_privacy_claim_stronger_than_the_noise_provides_is_rejected(
    mechanism: Mechanism, change: dict[str, Any]
) -> None:
    """A coordinator that noise is to protect from could write any number into its plan."""
    if mechanism is Mechanism.DEVICES and "clip" in change:
        pytest.skip("its noise does not get coarser with fewer levels, or hardly")
    honest = privacy(mechanism)
    low, high = 1.0, 100.0
    for _ in range(60):
        middle = (low + high) / 2
        try:
            check_promise(replace(honest, epsilon=middle), 1000)
            high = middle
        except ValueError:
            low = middle
    honest = replace(honest, epsilon=high * 1.0001)
    check_promise(honest, 1000)
    with pytest.raises(ValueError, match="does not achieve"):
        check_promise(replace(honest, **change), 1000)


@pytest.mark.parametrize("ratio", [1e-5, 0.01, 1.0, 30.0, 500.0])
@pytest.mark.parametrize("epsilon", [1e-6, 0.5, 20.0, 600.0, 1e6])
def test_gaussian_delta_is_bounded_and_monotonic(ratio: float, epsilon: float) -> None:
    delta = gaussian_delta(ratio, epsilon)
    assert -1e-12 <= delta <= 1
    assert gaussian_delta(ratio, epsilon * 1.1) <= delta + 1e-12
    assert gaussian_delta(ratio * 1.1, epsilon) >= delta - 1e-12
