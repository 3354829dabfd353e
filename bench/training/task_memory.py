"""Memory and connections of a device with one task and with two: real processes, a real broker.

Each task trains the model ``digits`` for five masked rounds, and two tasks run at the same time. The figure is the peak
proportional set size of the device and its training process together. Exit status 1: a limit is exceeded.

    python -m bench.training.task_memory
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from fleetfed_testing.local_fleet import prepared

from bench.support.process_usage import pss_alone_mb

LIMIT_MB, ROUNDS = 15, 5


def connections(pid: int, port: int) -> int:
    """Count the TCP connections of a process to a port."""
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    sockets = {f"socket:[{row[9]}]" for row in rows if row[2].endswith(f":{port:04X}")}
    return len(sockets.intersection(str(each.readlink()) for each in Path(f"/proc/{pid}/fd").iterdir()))


async def measure(directory: Path, named: list[str]) -> tuple[float, int]:
    """Return the peak memory in MB and the connections of a device that has these tasks and the default task."""
    async with prepared(directory, devices=2, cohort=2) as fleet:
        fleet.learn_digits()
        tasks, device = [fleet, *map(fleet.add_task, named)], fleet.devices[0]
        joined = {name: {"data": fleet.settings.data[device]} for name in named}
        fleet.settings = replace(fleet.settings, device={"tasks": joined})
        await fleet.start()
        pid, peak = fleet.fleet.supervisor.pid(device), 0.0
        assert pid is not None
        for task in tasks:
            await task.begin(ROUNDS)
        training = asyncio.gather(*(task.finished(ROUNDS) for task in tasks))
        while not training.done():
            peak = max(peak, await asyncio.to_thread(pss_alone_mb, pid))
        assert all(last["contributors"] == 2 for last in training.result())
        return peak, connections(pid, fleet.port)


def main() -> int:
    """Measure both, and print them."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    with tempfile.TemporaryDirectory(prefix="fleetfed-tasks-") as temporary:
        one, two = (asyncio.run(measure(Path(temporary, str(len(named))), named)) for named in ([], ["second"]))
    print(f"one task     {one[0]:6.1f} MB, connections: {one[1]}")
    print(f"two tasks    {two[0]:6.1f} MB, connections: {two[1]}")
    print(f"second task  {two[0] - one[0]:6.1f} MB (limit {LIMIT_MB}), connections: {two[1] - one[1]} (limit 0)")
    return int(two[0] - one[0] > LIMIT_MB or two[1] > one[1])


if __name__ == "__main__":
    sys.exit(main())
