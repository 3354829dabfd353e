"""The size of updates and patches, and what quantization and subspace training cost in accuracy.

This simulates FedKeeper's setting: a CNN with 582,026 parameters, MNIST on 100 devices with two label shards each, 20
devices per round, and one epoch of Adam. All arms use server momentum, start from the same model and select the same
devices. Sizes exclude headers and signatures. The three arms take about 17 minutes on one core.

    python bench/wire_accuracy.py mnist.npz
"""

from __future__ import annotations

from functools import partial
from statistics import fmean
from typing import Any, Final

import mnist
import numpy as np

from fleetfed import partition, simulate

DEVICES: Final = 100
COHORT: Final = 20
LAST: Final = 5
"""The number of final rounds over which accuracy is averaged."""
SETTINGS: Final[dict[str, Any]] = {
    "optimizer": "adam",
    "learning_rate": 0.001,
    "server": {"name": "momentum", "beta1": 0.5},
    "cohort_cap": COHORT,
    "auto_buckets": False,
    "holdout": 0,
    "workers": 1,
    "progress": False,
}
ARMS: Final[dict[str, dict[str, Any]]] = {
    "4-bit": {"mode": "plain"},
    "16-bit": {"mode": "plain", "clips": {"bits": 16, "first_bits": 16}, "patch": {"bits": 16}},
    "subspace": {"mode": "secure", "update_bytes": 100_000, "clips": {"bits": 3, "multiplier": 4.0}},
}


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--rounds", type=int, default=20, help=f"more than {LAST}")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    training, test = mnist.load(options.mnist, "train"), mnist.load(options.mnist, "test")
    devices = partition(training.x, training.y, devices=DEVICES, by="shards", seed=options.seed)

    def pace(device: str, number: int) -> float | None:
        """Keep exactly `COHORT` devices online. With ``fraction``, their number would vary."""
        return 0.0 if device in np.random.default_rng((options.seed, number)).permutation([*devices])[:COHORT] else None

    print(f"{'KB':<10}{'update':>9}{'first':>9}{'masked':>9}{'patch':>9}{'float32':>9}  accuracy, last {LAST} rounds")
    for name in options.arms:
        train = partial(simulate, data=devices, pace=pace, seed=options.seed, **SETTINGS, **ARMS[name])
        # Evaluation is slow, so only the last rounds have it.
        run = train(model="fedkeeper_cnn", rounds=options.rounds - LAST)
        run = train(model=run, rounds=LAST, validation=(test.x, test.y))
        assert [row["contributors"] for row in run.history] == [COHORT] * options.rounds
        # The size of a masked update does not depend on its values, so one batch is enough.
        masked = train(model=run, rounds=1, mode="secure", max_steps=1).history[-1]
        sizes = (
            fmean(row["bytes_up"] for row in run.history) / COHORT,
            run.history[0]["bytes_up"] / COHORT,
            masked["bytes_up"] / COHORT,
            fmean(row["bytes_down"] for row in run.history) / DEVICES,
            4 * run.card.parameters,
        )
        scores = [row["accuracy"] for row in run.history[-LAST:]]
        accuracy = f"  {fmean(scores):.2%} ({min(scores):.2%} to {max(scores):.2%})"
        print(f"{name:<10}", *(f"{size / 1000:9.1f}" for size in sizes), accuracy, sep="", flush=True)


if __name__ == "__main__":
    main()
