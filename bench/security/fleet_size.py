"""What F1 a privacy budget leaves to fleets of different sizes, from scratch and from a working model.

Each device has heartbeats of one patient, and the score is the F1 for ventricular beats of 21 other patients. A run has
30 rounds, the DP settings of the guide, and otherwise the defaults. The working model is the result without DP.
That one also uses plain FedAvg, as DP rounds do. The seed does not determine the noise, so results vary.

`--fixed-clip` adds the same runs without the limit on the noise. They show what the limit prevents, and what it costs.

    python -m bench.security.fleet_size beats.npz
    python -m bench.security.fleet_size beats.npz --devices 50 --epsilons 8 --starts untrained --fixed-clip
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

from bench.support.heartbeats import Heartbeats, untrained_model
from fleetfed import Run, simulate

ROUNDS: Final = 30
CLIP: Final = 0.8
STARTS: Final = ("untrained", "working")
NOISE_LIMIT: Final = "fleetfed.cloud_coordinator.coordinator.training.noise.NoiseTolerance.largest_clip"


def measure_fleet(beats: Heartbeats, devices: int, options: argparse.Namespace) -> None:
    """Print the rows of one fleet size."""

    def train(title: str, models: Sequence[Run], **settings: Any) -> list[Run]:
        settings |= {
            "server": "fedavg",
            "learning_rate": options.lr,
            "workers": 1,
            "progress": False,
            "allow_low_score": True,
        }
        runs = []
        for seed, model in enumerate(models, start=1):
            runs.append(simulate(model, beats.devices(devices, seed), ROUNDS, seed=seed, **settings))
        scores = [beats.model_f1(run) for run in runs]
        by_seed = " ".join(f"{score:.0f}" for score in scores)
        print(f"{devices:7}  {title:<36}{fmean(scores):5.1f}  {by_seed}", flush=True)
        return runs

    models = {"untrained": [untrained_model(seed) for seed in range(1, options.seeds + 1)]}
    if "working" in options.starts:
        models["working"] = train("no DP", models["untrained"])
    for start in options.starts:
        for epsilon in options.epsilons:
            privacy = {"epsilon": epsilon, "participations": ROUNDS, "clip": CLIP}
            title = f"{start}, epsilon {epsilon:g}"
            train(title, models[start], privacy=privacy)
            if options.fixed_clip:
                with mock.patch(NOISE_LIMIT, return_value=math.inf):
                    train(f"{title}, fixed clip", models[start], privacy=privacy)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("beats", type=Path, help="beats.npz, as bench/README.md describes it")
    parser.add_argument("--devices", nargs="+", type=int, default=[10, 50, 300])
    parser.add_argument("--epsilons", nargs="+", type=float, default=[2, 8])
    parser.add_argument("--starts", nargs="+", choices=STARTS, default=STARTS)
    parser.add_argument("--seeds", type=int, default=5, help="the number of runs for each row")
    parser.add_argument("--lr", type=float, help="the devices' learning rate")
    parser.add_argument("--fixed-clip", action="store_true", help="also run without the limit on the noise")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", ".* DP noise")
    beats = Heartbeats(options.beats)
    print(f'The rule "the beat is 15 % early" has an F1 of {beats.rule_f1():.1f}.')
    print(f"{'devices':>7}  {'run':<36}{'F1':>5}  by seed")
    for devices in options.devices:
        measure_fleet(beats, devices, options)


if __name__ == "__main__":
    main()
