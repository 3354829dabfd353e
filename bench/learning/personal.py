"""What a device's applications gain when it tunes the last layer of a release on its own examples.

Thirty devices have 120 MNIST digits each, averaged to 8 x 8 pixels, in uneven mixes of the classes. They train the
digits model in a simulation; then each one tunes it as `[personal]` does. The table has the accuracy on other
examples of each device's own mix, which neither the training nor the decision to keep the layers has seen.

    python -m bench.learning.personal mnist.npz
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.support import mnist
from fleetfed import simulate
from fleetfed.device.config import PersonalConfig
from fleetfed.device.training.personal import tune
from fleetfed.shared.data.dataset import Dataset, split
from fleetfed.shared.model.runtime.interpreter import Model

DEVICES: Final = 30
EXAMPLES: Final = 120
TEST: Final = 300
EPOCHS: Final = 2
ALONE: Final[dict[str, Any]] = {"mode": "plain", "patch": {"bits": 16}}
"""The baseline is a fleet of one device that trains all epochs in one round, with negligible quantization."""
TRAINING: Final[dict[str, Any]] = {
    "optimizer": "adam",
    "learning_rate": 0.005,
    "holdout": 0,
    "workers": 1,
    "progress": False,
}


def draw(data: Dataset, shares: Any, count: int, rng: np.random.Generator) -> Dataset:
    return data.take(rng.choice(len(data), count, replace=False, p=shares[data.y] / shares[data.y].sum()))


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--alpha", type=float, default=0.3, help="smaller is more uneven")
    options = parser.parse_args()
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))
    found: defaultdict[str, list[float]] = defaultdict(list)
    for seed in options.seeds:
        rng = np.random.default_rng(seed)
        mixes = rng.dirichlet(np.full(10, options.alpha), DEVICES)
        parts = [split(draw(training, mix, EXAMPLES, rng), holdout=0.2, seed=seed) for mix in mixes]
        devices = [(own.x, own.y) for own, _ in parts]
        run = simulate("digits", devices, options.rounds, epochs=EPOCHS, seed=seed, **TRAINING)
        with tempfile.TemporaryDirectory() as directory:
            file = run.save(Path(directory) / "fleet.tflite")
            for mix, part, own in zip(mixes, parts, devices, strict=True):
                unseen, tuned = draw(test, mix, TEST, rng), tune(file, run.card, part, PersonalConfig())
                alone = simulate("digits", [own], 1, epochs=EPOCHS * options.rounds, seed=seed, **ALONE, **TRAINING)
                for name, used in (
                    ("a model trained alone", Model(alone.model, run.card)),
                    ("the fleet's model", Model(file, run.card)),
                    ("with its last layer tuned", Model(tuned.file or file, run.card)),
                ):
                    found[name].append(used.evaluate(unseen.x, unseen.y).score_sum / TEST)
    print(f"{'applications use':<28} {'mean':>6} {'worst fifth':>12}  devices a point below the fleet's model")
    for name, scores in found.items():
        below = np.mean(np.subtract(scores, found["the fleet's model"]) < -0.01)
        print(f"{name:<28} {np.mean(scores):>6.1%} {np.mean(sorted(scores)[: len(scores) // 5]):>12.1%}  {below:.0%}")


if __name__ == "__main__":
    main()
