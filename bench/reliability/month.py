"""Run one round a day for a month, in a fleet whose devices are not on at the same time.

The real roles run on the virtual clock of ``tests/simulation``. Only the deadline differs from the default settings.

- ``factory``: 8 devices that are always on.
- ``vehicles``: 30 devices. Each runs for two hours a day, at a random time, and then loses power.
- ``shops``: 4 devices in each of two time zones, nine hours apart. They train from 22:00 to 06:00 local time.

A training takes one to three minutes. For a baseline, pass ``--deadline 600``, which is the default deadline.
Exit status 1: a site counted on fewer than 90 % of the days, or fewer than 95 % of the finished trainings counted.

    python -m bench.reliability.month
"""

from __future__ import annotations

import argparse
import sys

from tests.simulation.routine import DAY, HOUR, Routine, always, live, vehicle, window


def main() -> int:
    """Run, print, and say by the exit status whether both targets were met."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--deadline", type=float, default=(DAY - HOUR) / 1000, help="in seconds")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    sites: dict[str, list[Routine]] = {
        "factory": [always] * 8,
        "vehicles": [vehicle] * 30,
        "shops": [window(22)] * 4 + [window(7)] * 4,
    }
    report = live(sites, days=options.days, seed=options.seed, deadline=options.deadline)
    print(f"rounds: {report.rounds}; longest training time in a plan: {report.seconds:.0f} s")
    print("site      days counted  trainings  counted  fewest per device")
    for name, site in report.sites.items():
        print(
            f"{name:9} {len(site.days):12} {site.trainings:10} {site.counted.total():8} {min(site.counted.values()):18}"
        )
    found = report.sites.values()
    share = sum(site.counted.total() for site in found) / max(1, sum(site.trainings for site in found))
    print(f"{share:.1%} of the finished trainings counted")
    return int(share < 0.95 or any(len(site.days) < 0.9 * options.days for site in found))


if __name__ == "__main__":
    sys.exit(main())
