"""When a fleet should freeze the statistics of batch normalization.

This simulates ten devices with 200 MNIST digits each, and a small CNN with three BatchNormalization layers. The table
has the accuracy on other digits as each device sees them: the mean over all devices, and the worst device.

- If labels differ, devices have different shares of the digits (Dirichlet 0.3).
- If sensors differ, the shares are equal, but each sensor has its own gain (0.3 to 2) and offset (-1 to 1).

It needs the extra ``model`` and takes about three minutes.

    python -m bench.learning.batch_norm mnist.npz
"""

from __future__ import annotations

from typing import Any, Final

import keras
import numpy as np
from keras import layers

from bench.support import mnist
from fleetfed import simulate
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.runtime.interpreter import Model

DEVICES: Final = 10
EACH: Final = 200
TRAINING: Final[dict[str, Any]] = {
    "epochs": 2,
    "optimizer": "sgd",
    "learning_rate": 0.02,
    "momentum": 0.9,
    "holdout": 0,
    "workers": 1,
    "progress": False,
}


def partition(data: Dataset, *, sensors: bool, seed: int) -> list[Dataset]:
    """Return each device's examples. The first `EACH` are for training, and the others for testing."""
    rng = np.random.default_rng(seed)
    pools = [list(rng.permutation(np.flatnonzero(data.y == digit))) for digit in range(10)]
    fleet = []
    for _ in range(DEVICES):
        labels = rng.choice(10, 2 * EACH, p=rng.dirichlet([1000.0 if sensors else 0.3] * 10))
        picks = [pools[label].pop() for label in labels]
        gain, offset = (rng.uniform(0.3, 2.0), rng.uniform(-1, 1)) if sensors else (1.0, 0.0)
        fleet.append(Dataset(data.x[picks] * gain + offset, data.y[picks]))
    return fleet


def network(*, groups: bool, seed: int) -> Any:
    """Return a new CNN with batch normalization, or with group normalization."""
    keras.utils.set_random_seed(seed)
    blocks = [
        layer
        for filters in (8, 16, 32)
        for layer in (
            layers.Conv2D(filters, 3, strides=2),
            layers.GroupNormalization(4) if groups else layers.BatchNormalization(),
            layers.ReLU(),
        )
    ]
    return keras.Sequential([layers.Input((28, 28, 1)), *blocks, layers.Flatten(), layers.Dense(10, "softmax")])


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    data = mnist.load(options.mnist, "train")
    print("| Statistics are learned | Labels differ | Sensors differ |\n|---|---|---|")
    for name, groups, learned in (
        ("in the first two rounds", False, 2),
        ("in every round", False, options.rounds),
        ("never", False, 0),
        ("not needed (`GroupNormalization`)", True, 2),
    ):
        cells, model = [], network(groups=groups, seed=options.seed)
        for sensors in (False, True):
            fleet = partition(data, sensors=sensors, seed=options.seed)
            devices = [(each.x[:EACH], each.y[:EACH]) for each in fleet]
            run = simulate(model, devices, options.rounds, statistics_rounds=learned, seed=options.seed, **TRAINING)
            with Model(run.model, run.card) as trained:
                scores = [trained.evaluate(each.x[EACH:], each.y[EACH:]).score_sum / EACH for each in fleet]
            cells.append(f"{np.mean(scores):.3f} ({min(scores):.3f})")
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
