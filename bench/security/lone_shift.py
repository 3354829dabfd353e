"""Does the only device with shifted data stand out of the sum?

Five devices train a deployed classifier of `bench.learning.few_rounds` for three rounds, with 20 labels each. Only the
first has examples of the new condition. The table has the cosine between its update and the sum, as the mean of all
rounds and seeds. Five unrelated updates of equal length would give 0.45.

    python -m bench.security.lone_shift DATA FILES
"""

from __future__ import annotations

import argparse
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

import fleetfed
from bench.learning.few_rounds import DEVICES, devices_of, import_file
from bench.security.lone_fault import cosine
from bench.support.shifted_tasks import TASKS, ShiftedTask
from fleetfed.shared.model.arrays import Array

ROUNDS: Final = 3
SEEDS: Final = (1, 2, 3, 4, 5, 6)


def mean_cosine(start: fleetfed.Run, task: ShiftedTask) -> float:
    """Return the mean cosine between the shifted device's update and the sum."""
    cosines = []

    def average(updates: dict[str, tuple[int, Array]]) -> Array:
        mean: Array = np.mean([delta for _, delta in updates.values()], axis=0)
        cosines.append(cosine(updates["d0"][1], mean))
        return mean

    for seed in SEEDS:
        unshifted = devices_of(task._replace(new=task.old), "all", seed)
        examples = [devices_of(task, "all", seed)[0], *unshifted[1:]]
        data = {f"d{number}": tuple(examples[number]) for number in range(DEVICES)}
        fleetfed.simulate(start, data, ROUNDS, combine=average, seed=seed, workers=1, progress=False)
    return float(np.mean(cosines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("files", type=Path)
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "the data lacks|.* was imported|the last version is worse")
    print("| File | Default | One epoch |\n|---|---|---|")
    for name in ("digits", "speech", "mnist"):
        task = TASKS[name](options.data, options.files)
        start = import_file(task)
        unpaced = replace(start, card=replace(start.card, follows_recipe=False))
        print(f"| {name} | {mean_cosine(start, task):.2f} | {mean_cosine(unpaced, task):.2f} |", flush=True)


if __name__ == "__main__":
    main()
