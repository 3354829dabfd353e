"""How often the ordinary swings of non-IID training pause rounds or discard a version.

This simulates the digits model on MNIST, averaged to 8 x 8 pixels, with 200 examples per device. The coordinator's
rules then judge each run's scores: those on held-out examples as unconfirmed, and those on 300 validation examples.
*Fall* is the largest drop of the held-out accuracy in one round. A plain limit of 20 points would pause at it.

    python -m bench.learning.swings mnist.npz
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable
from itertools import pairwise
from typing import Final

from bench.support import mnist
from fleetfed import partition, simulate
from fleetfed.cloud_coordinator.coordinator.training.divergence import MeasuredOn, Quality, QualityHistory, judge
from fleetfed.cloud_coordinator.coordinator.training.ruin import ScoreTrend

EXAMPLES: Final = 200
VALIDATION: Final = 300
FLEETS: Final = ((2, 1.0), (6, 1.0), (12, 0.5))
"""The number of devices, and the fraction of them in each round."""


def pauses(on: MeasuredOn, scores: Iterable[tuple[float, int, int]]) -> bool:
    """Return whether a run pauses. A score is an accuracy with its numbers of examples and devices."""
    standing = QualityHistory()
    for version, (accuracy, examples, devices) in enumerate(scores, start=1):
        quality = Quality(
            version=version,
            on=on,
            accuracy=accuracy,
            examples=examples,
            devices=devices,
            chance=0.1,
            guessing=math.log(10),
            confirmed=on is MeasuredOn.VALIDATION,
        )
        verdict = judge(standing, quality)
        if verdict.divergence:
            return True
        standing = verdict.standing
    return False


def discarded(accuracies: Iterable[float]) -> int:
    """Return how many versions count as ruined."""
    course, count = ScoreTrend(), 0
    for accuracy in accuracies:
        if course.is_ruined(accuracy, VALIDATION):
            count += 1
        else:
            course = course.with_score(accuracy)
    return count


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4])
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "round ")
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))
    print("devices fraction seed  fall  held-out pause  validation pause  discarded")
    for count, fraction in FLEETS:
        x, y = training.x[: count * EXAMPLES], training.y[: count * EXAMPLES]
        for seed in options.seeds:
            run = simulate(
                "digits",
                partition(x, y, devices=count, by="dirichlet", alpha=0.1, seed=seed),
                options.rounds,
                validation=(test.x[:VALIDATION], test.y[:VALIDATION]),
                fraction=fraction,
                minimum_cohort=2,
                epochs=3,
                optimizer="adam",
                learning_rate=0.003,
                seed=seed,
                workers=1,
                progress=False,
            )
            rows = [row for row in run.history if row["version"]]
            held_out = [
                (row["holdout_accuracy"], row["contributors"] * EXAMPLES // 10, row["contributors"])
                for row in rows
                if row["holdout_accuracy"] is not None
            ]
            fall = max((before[0] - after[0] for before, after in pairwise(held_out)), default=0.0)
            validated = [row["accuracy"] for row in rows]
            print(
                f"{count:7}{fraction:9}{seed:5}{fall:6.2f}{pauses(MeasuredOn.HOLDOUT, held_out)!s:>16}"
                f"{pauses(MeasuredOn.VALIDATION, ((each, VALIDATION, 0) for each in validated))!s:>18}"
                f"{discarded(validated):11}",
                flush=True,
            )


if __name__ == "__main__":
    main()
