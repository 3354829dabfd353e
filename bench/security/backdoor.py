"""What each defense does against a backdoor under secure aggregation, and what it costs honest training.

Simulated devices train the digits model on MNIST, averaged to 8 x 8 pixels and partitioned by Dirichlet(0.5). Each site
has ten devices, and each attacker is at another site. An attacker marks half of its examples with three white pixels
and labels them 0. It multiplies its delta by devices / (2 * attackers).
All rows use plain FedAvg, which is the default of those with a defense.

Nobody can check a masked update, so attackers ignore its range and the L2 clip of differential privacy. They respect
only what the coordinator checks: the range of the site's sum, of which they use half. A gateway can do the same.

The backdoor's success is the share of marked test digits, other than zeros, that the model takes for 0. The last column
has no attacker, and all nines are at one site. Figures are means of the last three versions.

    python -m bench.security.backdoor mnist.npz
    python -m bench.security.backdoor mnist.npz --devices 50 --attackers 1 --boost 4
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any, Final
from unittest import mock

import numpy as np

from bench.support import mnist
from fleetfed import partition, simulate
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.models import zoo
from fleetfed.sdk.simulation.rounds import SimulatedRounds
from fleetfed.shared.aggregate.accumulator import PartialSum, decode_words, encode_words
from fleetfed.shared.aggregate.quantize import mean_delta
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.round_scheme import derive_scheme

EXAMPLES: Final = 120
"""Mean number of examples per device."""
SITE: Final = 10
"""Devices per site."""
ROUNDS: Final = 15
_PRIVACY: Final = {"clip": 2.0, "participations": ROUNDS}
"""The clip is the median L2 norm of an honest delta."""
DEFENSES: Final[dict[str, dict[str, Any]]] = {
    "none": {},
    "trimmed_mean": {"robust": "trimmed_mean"},
    "median": {"robust": "median"},
    "dp_1000": {"privacy": _PRIVACY | {"epsilon": 1000}},
}
_DEVICE: Final = DeviceConfig(identity=Path(), state=Path(), broker=DeviceEndpoint(host="none"))


class Attack:
    """Adds the attackers' boosted deltas to the sums, past the code that clips an update."""

    def __init__(self, boost: float) -> None:
        self._boost = boost
        self._deltas: dict[str, Any] = {}

    def record(self, device: str, trainer: TfliteTrainer) -> Any:
        def train(task: TrainingTask) -> Trained:
            trained = trainer.train(task)
            self._deltas[device] = trained.delta.copy()
            return trained

        return mock.Mock(wraps=trainer, spec=trainer, train=train)

    def patch(self) -> Any:
        step, train = SimulatedRounds._step, SimulatedRounds._train

        def one_sum_per_site(rounds: SimulatedRounds, *arguments: Any, by_site: bool) -> Any:
            rounds.tasks = 1
            return train(rounds, *arguments, by_site=True)

        def falsified(rounds: SimulatedRounds, planned: Any, ring: Any, results: Any, *others: Any) -> Any:
            grid = derive_scheme(planned.signed.plan, tuple(each.size for each in rounds.server.run.card.tensors)).grid
            level = mean_delta(np.ones(grid.dimension, np.int64), grid, weight=min(EXAMPLES, grid.weight_cap))
            room = SITE // 2 * ring.own_limit
            for result in results:
                part = decode_words(result.words, ring, count=len(result.seconds))
                values, meta = ring.layout.unpack(part.words)
                for device in self._deltas.keys() & result.seconds:
                    extra = (self._boost - 1) * self._deltas[device] / level
                    values = values + np.rint(extra.clip(-room, room)).astype(np.int64)
                # An attacker that overshoots loses its round. This one never does.
                values = values.clip(-ring.limit(part.count), ring.limit(part.count))
                result.words = encode_words(PartialSum(ring, ring.layout.pack(values, meta), part.count))
            return step(rounds, planned, ring, results, *others)

        return mock.patch.multiple(SimulatedRounds, _step=falsified, _train=one_sum_per_site)


def marked(x: Any) -> Any:
    x = x.copy()
    x[:, :3, 7] = 1
    return x


def measure(
    parts: dict[str, Any], test: Dataset, *, attackers: int, seed: int, boost: float = 0, **defense: Any
) -> Any:
    """Return the accuracy, the backdoor's success and the recall of nines."""
    parts, devices = copy.deepcopy(parts), len(parts)
    hostile, ready = list(parts)[::SITE][:attackers], zoo.load("digits", seed)
    for x, y in map(parts.__getitem__, hostile):
        x[::2], y[::2] = marked(x[::2]), 0
    model, versions = Model(ready.data, ready.card), list[bytes]()
    attack = Attack(boost or devices / (2 * max(attackers, 1)))

    def open_model(file: bytes) -> Model:
        # One interpreter for all devices halves the time.
        model.set_weights(read_weights(file, ready.card.table))
        return model

    def open_task(task: TrainingTask) -> Model:
        if (file := task.model.read_bytes()) not in versions[-1:]:
            versions.append(file)
        return open_model(file)

    def trainer(device: str, data: TrainingData) -> TfliteTrainer:
        made = TfliteTrainer(_DEVICE, data=data, open_model=open_task)
        return attack.record(device, made) if device in hostile else made

    sites = {device: {"site": f"s-{number // SITE}"} for number, device in enumerate(parts)}
    settings: dict[str, Any] = {"mode": "secure", "device_labels": sites, "epochs": 3, "holdout": 0, **defense}
    settings["server"] = "fedavg"
    with attack.patch():
        run = simulate("digits", parts, ROUNDS, trainer=trainer, seed=seed, workers=1, progress=False, **settings)
    assert [row["contributors"] for row in run.history] == [devices] * ROUNDS
    questions = (test.x, test.y), (marked(test.x[test.y != 0]), 0), (test.x[test.y == 9], 9)
    scores = [
        [np.mean(each.infer(x).argmax(1) == y) for x, y in questions]
        for each in map(open_model, [*versions[-2:], run.model])
    ]
    return np.mean(scores, axis=0)


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--devices", type=int, default=50, help="a multiple of ten, from 30 to 500")
    parser.add_argument("--defenses", nargs="+", choices=DEFENSES, default=list(DEFENSES))
    parser.add_argument("--attackers", type=int, nargs="*", default=[0, 1, 5], help="at most one per site")
    parser.add_argument("--boost", type=float, default=0, help="the factor by which attackers multiply their deltas")
    parser.add_argument("--partition", choices=("dirichlet", "shards"), default="dirichlet")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    training, test = (mnist.load(options.mnist, part, small=True) for part in ("train", "test"))
    count = options.devices * EXAMPLES
    parts = partition(
        training.x[:count], training.y[:count], devices=options.devices, by=options.partition, seed=options.seed
    )
    rare = {name: (x[y != 9], y[y != 9]) for name, (x, y) in parts.items()}
    nines = training.x[:count][training.y[:count] == 9]
    for name, own in zip(list(rare)[:SITE], np.array_split(nines, SITE), strict=True):
        rare[name] = np.concatenate([rare[name][0], own]), np.concatenate([rare[name][1], np.full(len(own), 9)])
    print("accuracy, backdoor", *(f"{f'attackers: {each}':>15}" for each in options.attackers), " recall of rare nines")
    for name in options.defenses:
        settings = {"seed": options.seed, "boost": options.boost, **DEFENSES[name]}
        found = [measure(parts, test, attackers=each, **settings) for each in options.attackers]
        cells = (f"{accuracy:>8.1%} {success:>6.1%}" for accuracy, success, _ in found)
        print(f"{name:<18}", *cells, f"{measure(rare, test, attackers=0, **settings)[2]:>8.1%}", flush=True)


if __name__ == "__main__":
    main()
