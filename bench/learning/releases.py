"""Do applications keep a good model when training goes wrong, and get a new one when the data change?

A real coordinator runs with default settings: one site, secure aggregation and no validation set. Devices train
with the model's own graph, and check each release. A fleet trains, an event begins, and the fleet trains again.
The operator resumes after each pause, and never promotes a version.

The first three columns are scores on examples that no device has trained on, as means over the seeds:

- applications: the models that the devices serve at the end.
- everything: the latest version, as if every version were released. The guard still rolls back.
- keep: the models that the devices served before the event.

Heartbeats are scored by F1, digits by accuracy, and rare faults by mean recall, all in percent. Seasons are scored
after each run of a year, by the percentage of the first release's error that is saved. A rare fault is in 0.5 % of
the windows. The *weighted* rows set ``class_weight = "balanced"``, which trades accuracy for recall, and are all scored
by mean recall. With *two teachers*, only two of the ten devices have ventricular beats. The *deployed* rows
start from README's trained file, which paces itself unless the row says *one epoch*.

A run is *bad* if applications end over five points below the better of the other two columns. It is *blocked* if it
ends with a warning that releases are blocked. For the seasons, each run of the year counts. A run that keeps pausing
is stopped ten rounds after its planned end. *Found* counts the devices that end with a report of wrong labels or a
wrong unit, and *in error* those that have ever reported one although their data was right.

DIRECTORY has ``beats.npz``, ``mnist.npz``, ``skab.npz`` and ``air.npz``.

    TMPDIR=/dev/shm python -m bench.learning.releases DIRECTORY
    python -m bench.learning.releases DIRECTORY --rows 'digits/*' '*/sign-flip' --seeds 1 2 --verbose
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import tempfile
import warnings
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np

from bench.support.release_devices import Versions
from bench.support.release_events import (
    Event,
    Phase,
    Scenario,
    deployed_digits,
    digits,
    heartbeats,
    weighted_heartbeats,
)
from bench.support.release_fleet import Fleet
from bench.support.release_sensors import rare_offset, rare_valve_fault, seasons

BAD_LOSS_POINTS: Final = 5
_MAIN_EVENTS: Final = (Event.NONE, Event.SIGN_FLIP)
_DEPLOYED_EVENTS: Final = (*_MAIN_EVENTS, Event.WRONG_LABELS, Event.WRONG_UNIT)
ROWS: Final[dict[str, Callable[[Path, int], Scenario]]] = {
    "air/rare-fault": partial(rare_offset, degrees=20, teachers=3, weighted=False),
    "air-weighted/rare-fault": partial(rare_offset, degrees=10, teachers=9, weighted=True),
    "pumps-weighted/rare-fault": partial(rare_valve_fault, teachers=6, weighted=True),
    "beats-weighted/rare-class": weighted_heartbeats,
    "beats-weighted/two-teachers": partial(weighted_heartbeats, teachers=2),
    **{f"beats/{event}": partial(heartbeats, event=event) for event in Event},
    **{f"digits/{event}": partial(digits, event=event) for event in Event},
    "beats-50-devices/sign-flip": partial(heartbeats, event=Event.SIGN_FLIP, devices=50),
    "digits-50-devices/sign-flip": partial(digits, event=Event.SIGN_FLIP, devices=50),
    **{f"digits-2-classes/{event}": partial(digits, event=event, two_classes=True) for event in _MAIN_EVENTS},
    **{f"digits-5-held-out/{event}": partial(digits, event=event, held_out=5) for event in _MAIN_EVENTS},
    **{f"deployed/{event}": partial(deployed_digits, event=event) for event in _DEPLOYED_EVENTS},
    **{
        f"deployed-one-epoch/{event}": partial(deployed_digits, event=event, is_paced=False)
        for event in _DEPLOYED_EVENTS
    },
    "forecaster/seasons": seasons,
}


@dataclass(frozen=True)
class Outcome:
    """The columns of one run."""

    applications: float
    everything: float
    keep: float
    pauses: int
    blocked: int
    found: int
    in_error: int

    @property
    def is_bad(self) -> bool:
        return self.applications < max(self.everything, self.keep) - BAD_LOSS_POINTS


def mean_score(versions: Versions, numbers: Sequence[int], phase: Phase) -> float:
    """Return the mean score of the versions. A device without a release counts with the untrained model."""
    scores = {number: phase.score(versions.load(number or 1)) for number in set(numbers)}
    return fmean(scores[number] for number in numbers)


async def play(scenario: Scenario, seed: int, directory: Path) -> Outcome:
    first, *later = scenario.phases
    scores = []
    blocked = 0
    async with aclosing(Fleet(scenario.start, len(first.data), seed, directory)) as fleet:
        await fleet.run(first.data, first.settings)
        old_versions = fleet.served_versions
        for phase in later:
            await fleet.run(phase.data, phase.settings)
            columns = (fleet.served_versions, [fleet.latest_version], old_versions)
            scores.append([mean_score(fleet.versions, numbers, phase) for numbers in columns])
            blocked += any("releases are blocked" in warning for warning in await fleet.warnings())
    means = np.mean(scores, axis=0)
    if scenario.start.card.metric.lower_is_better:
        means = 100 * (1 - means / means[-1])
    applications, everything, keep = means
    found = sum(bool(device.problem) for device in fleet.devices.values())
    in_error = sum(device.was_stopped_in_error for device in fleet.devices.values())
    return Outcome(applications, everything, keep, fleet.pauses, blocked, found, in_error)


def show(name: str, outcomes: Sequence[Outcome]) -> None:
    print(
        f"{name:<28}",
        f"{fmean(outcome.applications for outcome in outcomes):>12.1f}",
        f"{fmean(outcome.everything for outcome in outcomes):>10.1f}",
        f"{fmean(outcome.keep for outcome in outcomes):>6.1f}",
        f"{len(outcomes):>5}",
        f"{sum(outcome.is_bad for outcome in outcomes):>4}",
        f"{sum(outcome.pauses for outcome in outcomes):>7}",
        f"{sum(outcome.blocked for outcome in outcomes):>8}",
        f"{sum(outcome.found for outcome in outcomes):>6}",
        f"{sum(outcome.in_error for outcome in outcomes):>9}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--rows", nargs="+", default=["*"], help=f"patterns that select from: {', '.join(ROWS)}")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--verbose", action="store_true", help="also print each run")
    options = parser.parse_args()
    names = [name for name in ROWS if any(fnmatch(name, pattern) for pattern in options.rows)]
    if not names:
        parser.error("--rows matches no row. See --help for their names")
    logging.disable()
    warnings.filterwarnings("ignore", ".* was imported")
    print(f"{'':<28} applications everything   keep  runs  bad  pauses  blocked  found  in error")
    for name in names:
        outcomes = []
        for seed in options.seeds:
            with tempfile.TemporaryDirectory(prefix="fleetfed-releases-") as directory:
                outcomes.append(asyncio.run(play(ROWS[name](options.directory, seed), seed, Path(directory))))
            if options.verbose:
                show(f"  seed {seed}", outcomes[-1:])
        show(name, outcomes)


if __name__ == "__main__":
    main()
