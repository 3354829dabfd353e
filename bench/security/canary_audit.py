"""Whether the published model hides a device as well as the stated epsilon promises.

All devices send the same random direction, the canary, far beyond the clip. One device's shift of the weights, divided
by the deviation of their noise, is the mu of Gaussian DP. A sound mechanism has at most the promised mu, and one that
wastes no noise has exactly that. The audit cannot see side channels.

It exits with 1 if a mu exceeds the promise by four standard errors, or if the default mechanism's is that far below.

    python -m bench.security.canary_audit
"""

from __future__ import annotations

import argparse
import importlib
import math
import sys
import warnings
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed import simulate
from fleetfed.device import Trained
from fleetfed.sdk.models import as_run
from fleetfed.shared.model.table import read_weights

DEVICES: Final = 40
ROUNDS: Final = 2
EPSILON: Final = 8.0
DELTA: Final = 1e-6
CANARY_NORM: Final = 1000
MAX_STANDARD_ERRORS: Final = 4


@dataclass(frozen=True)
class Case:
    """One audited configuration. A tight one must also reach the promised mu."""

    title: str
    privacy: dict[str, Any] = field(default_factory=dict)
    model: str = "digits"
    sites: int = 1
    is_tight: bool = False


CASES: Final = (
    Case("coordinator", is_tight=True),
    Case("coordinator, lowered clip", {"clip": 100.0}, is_tight=True),
    Case("coordinator, sketched", model="flox_cnn"),
    Case("gateways, one site", {"mechanism": "gateways"}),
    Case("gateways, five sites", {"mechanism": "gateways"}, sites=5),
    Case("devices, five honest", {"mechanism": "devices", "honest": 5}),
    Case("a fifth of the participations", {"participations": 5 * ROUNDS}),
)


@dataclass(frozen=True)
class CanaryTrainer:
    """Sends the canary instead of training."""

    direction: NDArray[np.float32]

    def prepare(self, card: object) -> str:
        return ""

    def train(self, task: object) -> Trained:
        return Trained(delta=CANARY_NORM * self.direction, examples=1, seen=1, steps=1, training_loss=0.0)


def measure_mu(case: Case) -> tuple[float, float]:
    """Return the measured mu and its standard error."""
    start = as_run(case.model, seed=1)
    card = start.card
    direction = np.random.default_rng(0).standard_normal(card.parameters, np.float32)
    direction /= np.linalg.norm(direction)
    labels = {f"d{number}": {"site": f"s{number % case.sites}"} for number in range(DEVICES)}
    unused_examples = (np.zeros((2, *card.input_shape), np.float32), np.zeros(2, int))
    run = simulate(
        start,
        dict.fromkeys(labels, unused_examples),
        ROUNDS,
        trainer=lambda *_: CanaryTrainer(direction),
        device_labels=labels,
        privacy={"epsilon": EPSILON, "delta": DELTA, "participations": ROUNDS, "clip": 0.1, **case.privacy},
        workers=1,
        progress=False,
    )
    moved = read_weights(run.model, card.table) - read_weights(start.model, card.table)
    shift = float(moved @ direction)
    mu = shift / DEVICES / float(np.std(moved - shift * direction))
    return mu, math.hypot(1 / DEVICES, mu / math.sqrt(2 * card.parameters))


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    warnings.filterwarnings("ignore", ".* DP noise")
    library = importlib.import_module("dp_accounting")
    promised = 1 / library.get_sigma_gaussian(EPSILON, DELTA)
    print(f"Epsilon {EPSILON:g} promises a mu of {promised:.2f}.")
    print(f"{'noise':<32}{'mu':>6}{'error':>7}{'epsilon':>9}{'noise/ideal':>13}")
    failed = []
    for case in CASES:
        mu, error = measure_mu(case)
        epsilon = library.get_epsilon_gaussian(1 / mu, DELTA)
        print(f"{case.title:<32}{mu:6.2f}{error:7.2f}{epsilon:9.1f}{promised / mu:13.2f}", flush=True)
        margin = MAX_STANDARD_ERRORS * error
        if mu > promised + margin or (case.is_tight and mu < promised - margin):
            failed.append(case.title)
    if failed:
        sys.exit(f"The measured mu differs from the promised one: {'; '.join(failed)}")


if __name__ == "__main__":
    main()
