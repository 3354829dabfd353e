"""How often the watch for drift raises a false alarm, and how often it finds a real change.

Devices hold uneven parts of the digits data and profile them as in a fleet. Five rounds lead to a release; then the
data change, or do not, and 20 more rounds follow. The table has the share of fleets with an alarm in these rounds, and
in brackets the same without the allowance for chance.

    python -m bench.learning.drift
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from sklearn.datasets import load_digits

from fleetfed.cloud_coordinator.coordinator.settings.rounds import DriftConfig
from fleetfed.cloud_coordinator.coordinator.training.drift import DataProfile, DriftLog, profile_analytics
from fleetfed.device.training.analytics import profile_data
from fleetfed.models import zoo
from fleetfed.shared.aggregate.profile import decode_profile, encode_profile
from fleetfed.shared.data.dataset import Dataset

CARD: Final = zoo.load("digits").card
ANALYTICS: Final = profile_analytics(CARD)
X, Y = load_digits(return_X_y=True)
CHANGES: Final = ("nothing", "one broken sensor", "a fifth of the labels", "inputs half as bright")
FLEETS: Final = ((10, 10), (15, 5), (100, 10), (100, 30))
"""Devices in the fleet, and in each round."""
EXAMPLES: Final = 100


@dataclass
class Examples:
    data: Dataset

    def examples(self, card: object) -> tuple[Dataset, Dataset]:
        return self.data, self.data


def answer(shares: Any, rng: np.random.Generator, *, change: str = "", first: bool = False) -> list[int]:
    """Return the words of a device that has drawn new examples with these shares of the classes."""
    if change == "a fifth of the labels":
        shares = 7 / 9 * shares + 2 / 9 * np.eye(10)[3]
    chosen = rng.choice(len(Y), EXAMPLES, p=shares[Y] / shares[Y].sum())
    x = X[chosen].reshape(-1, 8, 8, 1) / (32 if change == "inputs half as bright" else 16)
    source: Any = Examples(Dataset(x + 1e6 * (first and change == "one broken sensor"), Y[chosen]))
    return encode_profile(ANALYTICS, profile_data(source, CARD, ANALYTICS))


def alarms(before: Sequence[list[int]], after: Sequence[list[int]], *, heard: int, population: int, seed: int) -> bool:
    """Return whether any round after the release raises the alarm."""
    log, rng = DriftLog(), np.random.default_rng(seed)
    for number in range(2, 27):
        trains = number <= 6
        words = rng.choice(before if trains else after, heard, replace=False).sum(axis=0).tolist()
        summed = decode_profile(ANALYTICS, words, count=heard)
        assert summed is not None
        profile = DataProfile.of(summed, version=number * trains, population=population)
        log = log.observe(profile, CARD, DriftConfig(), active=6 if number >= 6 else 1, kept_versions=())
        if log.alarm and not trains:
            return True
    return False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fleets", type=int, default=20, help="for each cell")
    parser.add_argument("--alpha", type=float, default=0.3, help="smaller is more uneven")
    options = parser.parse_args()
    print(f"{'devices in a round':<20}", *(f"{change:>22}" for change in CHANGES))
    for devices, heard in FLEETS:
        found = np.zeros((len(CHANGES), 2))
        for seed in range(options.fleets):
            rng = np.random.default_rng(seed)
            shares = rng.dirichlet(np.full(10, options.alpha), devices)
            before = [answer(each, rng) for each in shares]
            for row, change in zip(found, CHANGES, strict=True):
                after = [answer(each, rng, change=change, first=not at) for at, each in enumerate(shares)]
                row += [alarms(before, after, heard=heard, population=known, seed=seed) for known in (devices, heard)]
        cells = (f"{ours:.0%} ({plain:.0%})".rjust(22) for ours, plain in found / options.fleets)
        print(f"{heard} of {devices}".ljust(20), *cells, flush=True)


if __name__ == "__main__":
    main()
