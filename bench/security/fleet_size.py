"""What a privacy budget leaves to fleets of different sizes, from a maker's model and from random weights.

Each device has heartbeats of one patient. The scores are the F1 and the sensitivity for ventricular beats of 21 other
patients. A run has 30 rounds of plain FedAvg, the DP settings of the guide, and otherwise the defaults.
The seed does not determine the noise, so results vary.

- `--start maker`: a maker has trained the model on four patients, whom the seed chooses. The fleet has the other 18.
- `--start untrained`: the weights are random, and the fleet has all 22 patients.

A fleet with more than `--simulated` devices is simulated with that many, and its noise is scaled down as the guide
describes. `--fixed-clip` adds the same runs without the limit on the noise. They show what the limit prevents, and what
it costs.

    python -m bench.security.fleet_size beats.npz
    python -m bench.security.fleet_size beats.npz --start untrained --devices 50 --epsilons 8 --fixed-clip
"""

from __future__ import annotations

import argparse
import math
import warnings
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final
from unittest import mock

import numpy as np

from bench.support.fedavg import Examples
from bench.support.heartbeats import Heartbeats, Scores, untrained_model
from fleetfed import Run, simulate
from fleetfed.cloud_coordinator.coordinator.privacy.grid import privacy_of
from fleetfed.cloud_coordinator.coordinator.settings.privacy import CoordinatorNoise

ROUNDS: Final = 30
CLIP: Final = 0.8
DEVICE_BEATS: Final = 150
MAKER_SHARES: Final = 5
"""The maker trains with `simulate` too, on this many random shares of its beats."""
QUIET_FEDAVG: Final[dict[str, Any]] = {"server": "fedavg", "workers": 1, "progress": False, "allow_low_score": True}
NOISE_LIMIT: Final = "fleetfed.cloud_coordinator.coordinator.training.noise.NoiseTolerance.largest_clip"


def maker_model(beats: Heartbeats, seed: int) -> Run:
    """Train a model on the maker's patients, for 30 epochs without DP."""
    (x, y), _ = beats.maker_and_fleet(0, seed, device_beats=DEVICE_BEATS)
    shares = list(zip(np.split(x, MAKER_SHARES), np.split(y, MAKER_SHARES), strict=True))
    trained = simulate(untrained_model(seed), shares, 6, epochs=5, seed=seed, **QUIET_FEDAVG)
    # The fleet gets only the file, not the state of the maker's run.
    return Run(model=trained.model, card=trained.card)


def privacy_settings(epsilon: float, *, devices: int, simulated: int, parameters: int) -> dict[str, float]:
    """Return the settings with which the mean of ``simulated`` devices has the noise of a mean of ``devices``."""
    settings = {"epsilon": epsilon, "participations": ROUNDS, "clip": CLIP}
    if simulated == devices:
        return settings
    real = privacy_of(CoordinatorNoise(epsilon=epsilon, participations=ROUNDS, clip=CLIP), parameters)
    return settings | {"noise_multiplier": real.noise_multiplier * simulated / devices, "epsilon": 1000}


def print_row(title: str, scores: Sequence[Scores]) -> None:
    """Print the means, and each seed's F1."""
    f1 = fmean(each.f1 for each in scores)
    sensitivity = fmean(each.sensitivity for each in scores)
    by_seed = " ".join(f"{each.f1:.0f}" for each in scores)
    print(f"{title:<44}{f1:5.1f}{sensitivity:13.1f}  {by_seed}", flush=True)


def measure_fleet(beats: Heartbeats, models: Sequence[Run], devices: int, options: argparse.Namespace) -> None:
    """Print the rows of one fleet size."""
    simulated = min(devices, options.simulated)

    def fleet(seed: int) -> list[Examples]:
        if options.start == "maker":
            return beats.maker_and_fleet(simulated, seed, device_beats=DEVICE_BEATS)[1]
        return beats.devices(simulated, seed)

    def train(title: str, **settings: Any) -> None:
        runs = [
            simulate(model, fleet(seed), ROUNDS, seed=seed, learning_rate=options.lr, **QUIET_FEDAVG, **settings)
            for seed, model in enumerate(models, start=1)
        ]
        print_row(f"{devices} devices, {title}", [beats.model_scores(run) for run in runs])

    for epsilon in options.epsilons:
        if math.isinf(epsilon):
            train("no DP")
            continue
        privacy = privacy_settings(epsilon, devices=devices, simulated=simulated, parameters=models[0].card.parameters)
        train(f"epsilon {epsilon:g}", privacy=privacy)
        if options.fixed_clip:
            with mock.patch(NOISE_LIMIT, return_value=math.inf):
                train(f"epsilon {epsilon:g}, fixed clip", privacy=privacy)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("beats", type=Path, help="beats.npz, as bench/README.md describes it")
    parser.add_argument("--start", choices=("maker", "untrained"), default="maker")
    parser.add_argument("--devices", nargs="+", type=int, default=[20, 100, 1000])
    parser.add_argument("--simulated", type=int, default=54, help="the most devices to simulate")
    parser.add_argument("--epsilons", nargs="+", type=float, default=[0.5], help="inf for a run without DP")
    parser.add_argument("--seeds", type=int, default=8, help="the number of runs for each row")
    parser.add_argument("--lr", type=float, help="the devices' learning rate")
    parser.add_argument("--fixed-clip", action="store_true", help="also run without the limit on the noise")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", ".* DP noise")
    beats = Heartbeats(options.beats)
    print(f"{'':<44}{'F1':>5}{'sensitivity':>13}  F1 by seed")
    print_row('the rule "the beat is 15 % early"', [beats.rule_scores()])
    seeds = range(1, options.seeds + 1)
    if options.start == "maker":
        models = [maker_model(beats, seed) for seed in seeds]
        print_row("the maker's model", [beats.model_scores(model) for model in models])
    else:
        models = [untrained_model(seed) for seed in seeds]
    for devices in options.devices:
        measure_fleet(beats, models, devices, options)


if __name__ == "__main__":
    main()
