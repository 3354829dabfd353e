"""A simulation adds as much noise as a fleet, whoever adds it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.training_jobs import CARD, Fixed, trained

from fleetfed import simulate
from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights

pytest.importorskip("dp_accounting")

DEVICES, SITES = 12, 3


def noise_variance(**privacy: Any) -> float:
    """Return the variance of one round's noise, in multiples of what one party must add."""
    names = [f"d-{number}" for number in range(DEVICES)]
    run = simulate(
        "digits",
        dict.fromkeys(names, (np.zeros((4, *CARD.inputs[0].shape), np.float32), np.arange(4))),
        1,
        device_labels={name: {"site": str(number % SITES)} for number, name in enumerate(names)},
        trainer=lambda *_: Fixed(trained()),
        privacy={"noise_multiplier": 1.0, "clip": 0.1, "participations": 1, **privacy},
        minimum_cohort=4,
        patch={"bits": 16},
        progress=False,
    )
    step = read_weights(run.model, CARD.table) - read_weights(zoo.load("digits", seed=1).data, CARD.table)
    return float(np.var(step * DEVICES / 0.1))


@pytest.mark.parametrize(
    ("privacy", "variance"),
    [
        ({"mechanism": "coordinator"}, 1),
        ({"mechanism": "gateways"}, SITES + 1),
        ({"mechanism": "devices", "honest": 2}, DEVICES / 2),
    ],
)
def test_a_simulated_dp_round_has_the_noise_of_every_party(privacy: dict[str, Any], variance: float) -> None:
    assert noise_variance(**privacy) == pytest.approx(variance, rel=0.12)


def test_more_noisy_sites_than_the_lanes_hold_are_rejected() -> None:
    with pytest.raises(ConfigError, match="3 sites add noise"):
        noise_variance(mechanism="gateways", sums=2)
