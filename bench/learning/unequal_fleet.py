"""What partial work gains in a fleet of very unequal devices, on a virtual clock.

This simulates 200 devices with 120 non-IID MNIST digits each, averaged to 8 x 8 pixels. Only the slowest fifth has the
digits 8 and 9. The full work is 20 batches. A batch takes the median device 3 s, and the slowest 60 s. A round selects
30 % of the devices, and ends with the last update or at the deadline. A real site may close earlier, at its quorum.
The score is the mean of the last rounds, so all rows use plain FedAvg without a cooldown.

    python -m bench.learning.unequal_fleet mnist.npz
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import Any, Final

import numpy as np

from bench.support import mnist
from fleetfed import simulate
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.runtime.interpreter import Model

DEVICES: Final = 200
EXAMPLES: Final = 120
LAST: Final = 5
"""The number of final rounds over which accuracy is averaged."""
SETTINGS: Final[dict[str, Any]] = {
    "fraction": 0.3,
    "epochs": 3,
    "max_steps": 20,
    "holdout": 0,
    "server": "fedavg",
    "cooldown": 0,
    "workers": 1,
    "progress": False,
}
ARMS: Final[dict[str, dict[str, Any]]] = {
    "wait for stragglers": {"time_budget_factor": 0, "deadline": 1500, "expires": 1800},
    "drop stragglers": {"time_budget_factor": 0, "deadline": 120},
    "partial work": {},
}
PACES: Final = {
    f"d-{rank:03}": 3 * min(max(math.exp(1.15 * NormalDist().inv_cdf((rank + 0.5) / DEVICES)), 0.25), 20)
    for rank in range(DEVICES)
}
"""Each device's seconds per batch, in ascending order. They are quantiles of a log-normal distribution."""


def partition(data: Dataset, seed: int) -> dict[str, Any]:
    rng, devices = np.random.default_rng(seed), {}
    pools = [list(rng.permutation(np.flatnonzero(data.y == digit))) for digit in range(10)]
    for rank, device in enumerate(PACES):
        rare = 0.3 if rank >= 0.8 * DEVICES else 0.0
        counts = rng.multinomial(EXAMPLES, [*(1 - 2 * rare) * rng.dirichlet(np.full(8, 0.5)), rare, rare])
        own = [pool.pop() for pool, count in zip(pools, counts, strict=True) for _ in range(count)]
        devices[device] = data.x[own], data.y[own]
    return devices


def measure(devices: dict[str, Any], test: Dataset, rounds: int, **settings: Any) -> list[float]:
    """Return the accuracy on all digits, the accuracy on 8 and 9, and the virtual minutes."""
    settings |= SETTINGS | {"pace": lambda device, _: PACES[device]}
    run, scores = simulate("digits", devices, rounds - LAST, **settings), []
    for _ in range(LAST):
        run = simulate(run, devices, 1, **settings)
        with Model(run.model, run.card) as model:
            right = model.infer(test.x).argmax(axis=1) == test.y
        scores.append((right.mean(), right[test.y >= 8].mean()))
    return [*np.mean(scores, axis=0), sum(row["fleet_seconds"] for row in run.history) / 60]


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--rounds", type=int, default=40, help=f"more than {LAST}")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    options = parser.parse_args()
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))
    print(f"{'':<20}{'all digits':>12}{'8 and 9':>10}{'minutes':>10}  8 and 9 by seed")
    for name in options.arms:
        arm = ARMS[name]
        found = [measure(partition(training, seed), test, options.rounds, seed=seed, **arm) for seed in options.seeds]
        accuracy, rare, minutes = np.mean(found, axis=0)
        print(
            f"{name:<20}{accuracy:12.1%}{rare:10.1%}{minutes:10.0f} ", *(f"{row[1]:.0%}" for row in found), flush=True
        )


if __name__ == "__main__":
    main()
