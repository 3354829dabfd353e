"""Kill the active one of two coordinators at random moments, and time the standby's takeover.

The fleet runs secure rounds, with real processes and a real PostgreSQL server. The baseline for a takeover is the limit
of 10 s. Exit status 1: a takeover was slower, a round was lost or made twice, or the audit log is incomplete.

    python -m bench.reliability.standby --kills 20
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
from pathlib import Path

from fleetfed_testing import takeovers
from fleetfed_testing.postgresql import PostgreSQL

LIMIT = 10.0


def main() -> int:
    """Run, print, and say by the exit status whether every takeover was fast and complete."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fleetfed-standby-") as place, contextlib.closing(PostgreSQL()) as server:
        report = asyncio.run(takeovers.run(Path(place), server.new_database(), kills=options.kills, seed=options.seed))
    print(f"killed              {len(report.seconds)}: {dict(report.states)}")
    print(f"takeover            median {statistics.median(report.seconds):.1f} s, longest {max(report.seconds):.1f} s")
    print(f"rounds              {report.rounds}")
    print(f"lost or made twice  {len(report.wrong)}", *report.wrong, sep="\n  ")
    return 1 if report.wrong or max(report.seconds) > LIMIT else 0


if __name__ == "__main__":
    sys.exit(main())
