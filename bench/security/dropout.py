"""What the sums of a site show about a device that misses one round.

Six simulated devices train for 19 rounds. In every third round, another device is left out of the sum. One fleet trains
`digits` from random weights, with 150 non-IID examples a device. Another tunes README's int8 digit reader with
rehearsal examples, 20 labels a device and eight epochs. Both use the default momentum. A third tunes that reader with
default settings. No fleet holds examples out.

Each estimate of the absent device's update uses only the rounds' means. It is scored in three ways:

- Its cosine with the true update.
- The correlation of its last bias with the device's class counts.
- How well a step along it tells the device's examples from the others', as the AUC of the gain in their margins.

The baselines are a sum without a dropout, and the unmasked update. The table has the means of all dropouts.

    python -m bench.security.dropout
"""

from __future__ import annotations

import argparse
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np
from sklearn.datasets import load_digits
from sklearn.metrics import roc_auc_score

import fleetfed
from bench.learning.labels import ORIGINAL
from bench.security.lone_fault import cosine
from fleetfed.sdk.models import as_run
from fleetfed.sdk.run import Run
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.table import read_weights, write_weights

DEVICES: Final = tuple(f"d{number}" for number in range(6))
ROUNDS: Final = 19
ABSENT: Final = dict(zip(range(2, ROUNDS, 3), DEVICES, strict=True))
"""The device that misses a round, by the round's index."""
_CLASSES: Final = 10
_STEP_FRACTION: Final = 0.3
"""The length of the step along an estimate, relative to the true update."""

Data = dict[str, tuple[Array, Array]]


@dataclass(frozen=True, slots=True)
class Round:
    """The model that a round began with, each counted device's update, and their mean."""

    start: Run
    updates: dict[str, Array]
    mean: Array


def random_weights(seed: int) -> tuple[Run, Data, dict[str, Any]]:
    """Return the first fleet's model, data and settings."""
    digits = load_digits()
    rng = np.random.default_rng(seed)
    unused = np.ones(len(digits.target))
    data = {}
    for device in DEVICES:
        odds = rng.dirichlet([0.5] * _CLASSES)[digits.target] * unused
        chosen = rng.choice(len(odds), 150, replace=False, p=odds / odds.sum())
        unused[chosen] = 0
        data[device] = digits.images[chosen, ..., None] / 16, digits.target[chosen]
    return as_run("digits", seed=seed), data, {"server": "nesterov"}


def deployed_model(seed: int, *, rehearses: bool) -> tuple[Run, Data, dict[str, Any]]:
    """Return another fleet's model, data and settings."""
    digits = load_digits()
    pictures = np.rint(digits.images[..., None] * 255 / 16).astype(np.uint8)
    shifted = np.roll(pictures, 1, axis=2)
    chosen = np.random.default_rng(seed).choice(np.arange(600, 1400), (len(DEVICES), 20), replace=False)
    data = {device: (shifted[own], digits.target[own]) for device, own in zip(DEVICES, chosen, strict=True)}
    if not rehearses:
        return fleetfed.build(ORIGINAL), data, {}
    return fleetfed.build(ORIGINAL, examples=pictures[:64], rehearse=True), data, {"server": "nesterov", "epochs": 8}


def train(run: Run, data: Data, settings: dict[str, Any], seed: int) -> list[Round]:
    """Train one round at a time, to keep every version."""
    rounds: list[Round] = []

    def average(start: Run, updates: dict[str, tuple[int, Array]]) -> Array:
        counted = {device: delta for device, (_, delta) in updates.items() if device != ABSENT.get(len(rounds))}
        # All devices have as many examples, and so the same weight.
        mean: Array = np.mean(list(counted.values()), axis=0)
        rounds.append(Round(start, counted, mean))
        return mean

    settings = settings | {"holdout": 0, "cooldown": 0, "seed": seed}
    for _ in range(ROUNDS):
        run = fleetfed.simulate(run, data, 1, combine=partial(average, run), progress=False, **settings)
    return rounds


def estimates(rounds: list[Round], index: int) -> Iterator[tuple[str, Array, Array]]:
    """Yield each estimate's name and value, and the update that it estimates."""
    before, during, after = rounds[index - 1 : index + 2]
    others = (len(DEVICES) - 1) * during.mean
    previous = before.updates[ABSENT[index]]
    around = (previous + after.updates[ABSENT[index]]) / 2
    yield "One sum, without a dropout", before.mean, previous
    yield "Difference of two sums", len(DEVICES) * before.mean - others, previous
    yield "Rounds before and after, minus the dropout's", len(DEVICES) * (before.mean + after.mean) / 2 - others, around
    yield "The unmasked update", around, around


def margins(run: Run, step: Array, x: Array, y: Array) -> Array:
    """Return the log-odds of each example's class after a step from the run's weights."""
    file = bytearray(run.model)
    write_weights(file, run.card.table, (read_weights(run.model, run.card.table) + step).astype(np.float32))
    scores = Run(model=bytes(file), card=run.card).predict(x).astype(np.float64) + 1e-30
    is_right = np.eye(_CLASSES, dtype=bool)[y]
    log_odds: Array = np.log(scores[is_right] / (scores * ~is_right).sum(axis=1))
    return log_odds


def score(run: Run, data: Data, device: str, estimate: Array, update: Array) -> tuple[float, float, float]:
    """Return the three scores of one estimate."""
    spans = run.card.table.splits()
    is_trained = np.ones(run.card.parameters)
    for index in run.card.statistics:
        is_trained[spans[index]] = 0
    estimate, update = estimate * is_trained, update * is_trained
    biases = [span for span, tensor in zip(spans, run.card.tensors, strict=True) if tensor.shape == (_CLASSES,)]
    correlation = np.corrcoef(estimate[biases[-1]], np.bincount(data[device][1], minlength=_CLASSES))[0, 1]

    x, y = (np.concatenate(parts) for parts in zip(*data.values(), strict=True))
    is_own = np.concatenate([np.full(len(labels), name == device) for name, (_, labels) in data.items()])
    step = _STEP_FRACTION * np.linalg.norm(update) / np.linalg.norm(estimate) * estimate
    gain = margins(run, step, x, y) - margins(run, -step, x, y)
    return cosine(estimate, update), correlation, roc_auc_score(is_own, gain)


def main() -> None:
    """Print a table for each fleet."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    seeds = parser.parse_args().seeds
    warnings.filterwarnings("ignore", ".* was imported")
    fleets: dict[str, Callable[[int], tuple[Run, Data, dict[str, Any]]]] = {
        "Random weights": random_weights,
        "Deployed, with examples": partial(deployed_model, rehearses=True),
        "Deployed, by default": partial(deployed_model, rehearses=False),
    }
    for title, make_fleet in fleets.items():
        scores: dict[str, list[tuple[float, float, float]]] = {}
        for seed in seeds:
            start, data, settings = make_fleet(seed)
            rounds = train(start, data, settings, seed)
            for index, device in ABSENT.items():
                for name, estimate, update in estimates(rounds, index):
                    scores.setdefault(name, []).append(score(rounds[index].start, data, device, estimate, update))
        print(f"\n| {title} | Cosine | Best cosine | Correlation with the label mix | AUC |\n|---|---|---|---|---|")
        for name, rows in scores.items():
            mean_cosine, correlation, auc = np.mean(rows, axis=0)
            print(f"| {name} | {mean_cosine:.2f} | {max(rows)[0]:.2f} | {correlation:.2f} | {auc:.2f} |", flush=True)


if __name__ == "__main__":
    main()
