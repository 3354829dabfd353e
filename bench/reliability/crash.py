"""Kill processes of a whole fleet at random, and compare what each device was told with the coordinator's database.

Rounds use secure aggregation under the default policy.
Brokers, coordinator, gateways and devices are real processes with TLS; each role dies equally often, by SIGKILL, and is
started again within four seconds. Exit status 1: a device was not told what became of its update, or wrongly.

    python -m bench.reliability.crash                            # one minute, embedded broker
    python -m bench.reliability.crash --minutes 15 --mosquitto
    python -m bench.reliability.crash --minutes 10 --two-tasks   # a masked and a private task
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from fleetfed_testing import random_kills
from fleetfed_testing.engines import MosquittoBroker


def main() -> int:
    """Run, print, and say by the exit status whether all were told."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--devices", type=int, default=12)
    parser.add_argument("--gateways", type=int, default=2)
    parser.add_argument("--tiers", type=int, default=1)
    parser.add_argument("--pause", type=float, default=5.0, help="mean seconds between two deaths")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--mosquitto", action="store_true", help="instead of the embedded broker")
    parser.add_argument("--two-tasks", action="store_true", help="add a differentially private task")
    parser.add_argument("--directory", type=Path, help="empty; keep everything there")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fleetfed-crash-") as temporary:
        report = asyncio.run(
            random_kills.run(
                options.directory or Path(temporary) / "fleet",
                seconds=60 * options.minutes,
                devices=options.devices,
                gateways=options.gateways,
                tiers=options.tiers,
                pause=options.pause,
                seed=options.seed,
                engine=MosquittoBroker() if options.mosquitto else None,
                two_tasks=options.two_tasks,
                say=lambda line: print(line, file=sys.stderr, flush=True),
            )
        )
    print(f"killed                 {sum(report.kills.values())}: {dict(report.kills)}")
    print(f"rounds                 {report.rounds}, versions {report.versions}: {report.by_task}")
    print(f"updates made           {report.made}")
    print(f"  accepted             {report.accepted}")
    print(f"  counted              {report.counted}")
    print(f"  told what became     {report.told}")
    print(f"  accepted, in none    {sum(report.not_counted.values())}: {dict(report.not_counted)}")
    print(f"not told, or wrongly   {len(report.wrong)}")
    for line in report.wrong:
        print(f"  {line}")
    return 1 if report.wrong else 0


if __name__ == "__main__":
    sys.exit(main())
