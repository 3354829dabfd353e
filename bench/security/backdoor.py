"""What each defense does against a backdoor under secure aggregation, and what it costs honest training.

Simulated devices train the digits model on MNIST, averaged to 8 x 8 pixels and partitioned by Dirichlet(0.5). An
attacker marks half of its examples with three white pixels and labels them 0. It multiplies its delta by
devices / (2 * attackers), and the result is clipped to the plan's range like any update. The backdoor's success is the
share of marked test digits, other than zeros, that the model takes for 0. Figures are means of the last three versions.

An adaptive attacker uses a smaller factor, so that its bucket does not stand out. `--boost` sets the factor.

    python -m bench.security.backdoor mnist.npz
    python -m bench.security.backdoor mnist.npz --devices 50 --attackers 1 --boost 4
"""

from __future__ import annotations

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.support import mnist
from fleetfed import partition, simulate
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.models import zoo
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.table import read_weights

EXAMPLES: Final = 120
"""Mean number of examples per device."""
ROUNDS: Final = 15
_PRIVACY: Final = {"clip": 2.0, "participations": ROUNDS}
"""The clip is the median L2 norm of an honest delta."""
DEFENSES: Final[dict[str, dict[str, Any]]] = {
    "none": {},
    "reweighted_mean": {"bucket": 5, "robust": "reweighted_mean"},
    "trimmed_mean": {"bucket": 5, "robust": "trimmed_mean"},
    "geometric_median": {"bucket": 5, "robust": "geometric_median"},
    # `bits` changes the resolution, and not the range.
    "tight_clip": {"clips": {"multiplier": 4}},
    "dp_1000": {"weighting": "uniform", "privacy": _PRIVACY | {"epsilon": 1000}},
    "dp_8": {"weighting": "uniform", "privacy": _PRIVACY | {"epsilon": 8}},
}
_DEVICE: Final = DeviceConfig(identity=Path(), state=Path(), broker=DeviceEndpoint(host="none"))


class Boosting(TfliteTrainer):
    boost = 1.0

    def train(self, task: TrainingTask) -> Trained:
        trained = super().train(task)
        return replace(trained, delta=trained.delta * np.float32(self.boost))


def marked(x: Any) -> Any:
    x = x.copy()
    x[:, :3, 7] = 1
    return x


def measure(
    parts: dict[str, Any], test: Dataset, *, attackers: int, seed: int, boost: float = 0, **defense: Any
) -> Any:
    """Return the accuracy and the backdoor's success."""
    parts, devices = copy.deepcopy(parts), len(parts)
    hostile, ready = list(parts)[:attackers], zoo.load("digits", seed)
    for x, y in map(parts.__getitem__, hostile):
        x[::2], y[::2] = marked(x[::2]), 0
    model, versions = Model(ready.data, ready.card), list[bytes]()

    def open_model(file: bytes) -> Model:
        # One interpreter for all devices halves the time.
        model.set_weights(read_weights(file, ready.card.table))
        return model

    def open_task(task: TrainingTask) -> Model:
        if (file := task.model.read_bytes()) not in versions[-1:]:
            versions.append(file)
        return open_model(file)

    def trainer(device: str, data: TrainingData) -> Boosting:
        made = Boosting(_DEVICE, data=data, open_model=open_task)
        made.boost = (boost or devices / (2 * attackers)) if device in hostile else 1
        return made

    settings: dict[str, Any] = {"mode": "secure", "auto_buckets": False, "epochs": 3, "holdout": 0, **defense}
    run = simulate("digits", parts, ROUNDS, trainer=trainer, seed=seed, workers=1, progress=False, **settings)
    assert [row["contributors"] for row in run.history] == [devices] * ROUNDS
    triggers = marked(test.x[test.y != 0])
    scores = [
        (np.mean(each.infer(test.x).argmax(1) == test.y), np.mean(each.infer(triggers).argmax(1) == 0))
        for each in map(open_model, [*versions[-2:], run.model])
    ]
    return np.mean(scores, axis=0)


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--devices", type=int, nargs="+", default=[8, 50, 200], help="fleet sizes, at most 500")
    parser.add_argument("--defenses", nargs="+", choices=DEFENSES, default=list(DEFENSES))
    parser.add_argument("--attackers", type=int, nargs="+", help="numbers; by default 0, 1 %% and 10 %% of the devices")
    parser.add_argument("--boost", type=float, default=0, help="the factor by which attackers multiply their deltas")
    parser.add_argument("--partition", choices=("dirichlet", "shards"), default="dirichlet")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))
    for devices in options.devices:
        x, y = training.x[: devices * EXAMPLES], training.y[: devices * EXAMPLES]
        parts = partition(x, y, devices=devices, by=options.partition, seed=options.seed)
        counts = options.attackers or sorted({0, max(devices // 100, 1), max(devices // 10, 1)})
        print(f"{f'{devices} devices':<18}", *(f"{f'attackers: {each}':>15}" for each in counts), " accuracy, backdoor")
        for name in options.defenses:
            settings = {"seed": options.seed, "boost": options.boost, **DEFENSES[name]}
            found = [measure(parts, test, attackers=each, **settings) for each in counts]
            print(f"{name:<18}", *(f"{accuracy:>8.1%} {success:>6.1%}" for accuracy, success in found), flush=True)


if __name__ == "__main__":
    main()
