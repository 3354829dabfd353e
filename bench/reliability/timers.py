"""A fleet that systemd timers start once a minute, beside the same fleet with processes that run all the time.

Each fleet has a coordinator, two gateways, four devices with the digits model, and a broker, which always runs and is
not counted. The units are those of ``deploy/systemd``, with other paths and times and without their user. They run in
your own systemd (``systemctl --user``). After the measured rounds come three more on timers, in which a gateway, the
coordinator and a device are killed with SIGKILL while one update is accepted and another is not made yet.

An update is lost unless its device was told which version counts it, and the coordinator's database has counted it too.
Processes and their CPU time are read from /proc ten times a second, and their memory (PSS) once a second.

    python -m bench.reliability.timers --rounds 20      # 25 minutes
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Final

from bench import ROOT
from bench.support.local_run import LocalRun, lay_out
from bench.support.process_usage import memory_mb
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.sdk.local import topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import COORDINATOR_ID, FleetDirectory
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.policy import Policy

UNITS: Final = ROOT / "deploy" / "systemd"
PERIOD: Final = 60
TREE: Final = topology.build_topology(devices=4, gateways=2, tiers=1)
DEVICES: Final = [place.id for place in TREE.devices]
NAMES: Final = [COORDINATOR_ID, *(place.id for place in TREE.gateways), *DEVICES]
SLOW, NEIGHBOR = (place.id for place in TREE.devices if place.site == TREE.gateways[0].site)
VICTIMS: Final = (TREE.gateways[0].id, COORDINATOR_ID, SLOW)
ENVIRONMENT: Final = {"PYTHONPATH": str(ROOT), "SECONDS_PER_BATCH": "0.005"}


class Sampler:
    """Samples the processes of one fleet.

    Attributes:
        pids: the main process of each role that runs now.
        empty: unix milliseconds of the samples that found no process.
    """

    def __init__(self, directory: FleetDirectory) -> None:
        self.directory = directory
        self.pids: dict[str, int] = {}
        self.empty: list[float] = []
        self._names = {bytes(directory.config(name)): name for name in NAMES}
        self._ticks: dict[int, int] = {}
        self._wire: dict[str | int, int] = {}
        self._megabyte_seconds = self._running = 0.0
        self._last = self._memory_read = time.monotonic()

    def sample(self) -> None:
        """Find the processes by their command lines, whoever started them."""
        before, self._last = self._last, time.monotonic()
        names, parents = {}, {}
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                last_argument = Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0").rpartition(b"\0")[2]
                if name := self._names.get(last_argument):
                    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                    self._ticks[pid] = int(fields[11]) + int(fields[12])
                    names[pid], parents[pid] = name, int(fields[1])
        # A device forks its training process, so both have the same command line and share many pages.
        self.pids = {name: pid for pid, name in names.items() if parents[pid] not in names}
        if (seconds := self._last - self._memory_read) >= 1:
            self._megabyte_seconds += seconds * sum(memory_mb(pid, "Pss") for pid in self.pids.values())
            self._memory_read = self._last
        if self.pids:
            self._running += self._last - before
        else:
            self.empty.append(1000 * time.time())
        for name in NAMES:
            if status := self.directory.status(name):
                # A device counts the bytes of all its processes, the other roles those of one.
                self._wire[name if name in DEVICES else status["pid"]] = sum(status["wire"].values())

    def totals(self) -> dict[str, float]:
        """Return what the fleet has used so far."""
        return {
            "seconds with any process": self._running,
            "processor seconds": sum(self._ticks.values()) / os.sysconf("SC_CLK_TCK"),
            "memory x time, GB s": self._megabyte_seconds / 1000,
            "kB on the wire": sum(self._wire.values()) / 1000,
        }

    def row(self, device: str, number: int) -> dict[str, Any]:
        """Return a device's record of a round; empty if it has none."""
        return next((row for row in self.directory.status(device).get("rounds", ()) if row["round"] == number), {})


def systemctl(*arguments: str) -> None:
    subprocess.run(["systemctl", "--user", *arguments], check=True)


@contextlib.contextmanager
def timers(directory: FleetDirectory) -> Iterator[None]:
    """Install and start a timer for each role, and remove them in the end."""
    files = {}
    for name in NAMES:
        config, unit = directory.config(name), f"fleetfed-bench-{os.getpid()}@{name}"
        command = (UNITS / f"fleetfed-once@{config.stem}.service.d" / "command.conf").read_text()
        command = command.replace("/opt/fleetfed/current/bin", str(Path(sys.executable).parent))
        files[f"{unit}.timer"] = (UNITS / "fleetfed-once@.timer").read_text().replace("*:00 UTC", "minutely")
        files[f"{unit}.service"] = (
            re.sub(r"User=.*\n", "", (UNITS / "fleetfed-once@.service").read_text())
            + re.sub(r"/var/lib/\S+", str(config), command)
            + f"StandardError=append:{directory.logs / name}.log\n"
            + "".join(f"Environment={key}={value}\n" for key, value in ENVIRONMENT.items())
        )
    place = Path(os.environ["XDG_RUNTIME_DIR"]) / "systemd" / "user"
    place.mkdir(parents=True, exist_ok=True)
    for unit, text in files.items():
        (place / unit).write_text(text)
    try:
        systemctl("daemon-reload")
        systemctl("start", *(unit for unit in files if unit.endswith(".timer")))
        yield
    finally:
        systemctl("stop", *files)
        for unit in files:
            (place / unit).unlink()
        systemctl("daemon-reload")


@contextlib.asynccontextmanager
async def prepared(path: Path, *, rounds: int, interval: float) -> AsyncIterator[FleetProcesses]:
    """Yield a fleet of which only the broker runs."""
    # One device trains for some seconds, so that a round has a middle in which to kill.
    training = {"epochs": 5, "optimizer": "adam", "learning_rate": 0.003, "seconds": 10.0}
    wanted = LocalRun(
        devices=len(DEVICES),
        policy=Policy(minimum_cohort=2),
        rounds={"rounds": rounds, "interval": interval, "training": training},
        device={"trainer": "bench.support.slow_trainer:factory"},
        labels={DEVICES.index(SLOW): {"class": "slow"}},
    )
    fleet = FleetProcesses(FleetDirectory(path), TREE, broker="embedded")
    fleet.directory.prepare()
    async with stop_on_exit(fleet):
        await lay_out(wanted, fleet)
        yield fleet


async def measure(sampler: Sampler, rounds: int) -> dict[str, float]:
    """Sample for one period per round; return the use per round, without the first, in which all fetch the model."""
    start, totals = time.monotonic(), []
    for periods in (1, rounds):
        while time.monotonic() < start + periods * PERIOD:
            sampler.sample()
            await asyncio.sleep(0.1)
        totals.append(sampler.totals())
    return {f"per round: {key}": (totals[1][key] - first) / (rounds - 1) for key, first in totals[0].items()}


async def kill_in_round(sampler: Sampler, victim: str, number: int) -> bool:
    """Sample for one period, and kill a role in the middle of its round; return whether that moment came."""
    end, killed = time.monotonic() + PERIOD, False
    while time.monotonic() < end:
        sampler.sample()
        accepted, slow = (sampler.row(device, number).get("outcome") for device in (NEIGHBOR, SLOW))
        if not killed and accepted == "accepted" and slow in (None, "training") and victim in sampler.pids:
            os.kill(sampler.pids[victim], signal.SIGKILL)
            killed = True
        await asyncio.sleep(0.1)
    return killed


def count(sampler: Sampler, numbers: range) -> dict[str, float]:
    """Compare the devices' records of these rounds with the coordinator's database."""
    config = CoordinatorConfig.load(sampler.directory.config(COORDINATOR_ID))
    with contextlib.closing(CoordinatorStore(config.database_url, BlobStore(config.state / "blobs"))) as store:
        rounds = [each for each in map(store.round, numbers) if each is not None and each.version]
    counted = 0
    for each in rounds:
        told = [sampler.row(device, each.number).get("result") for device in DEVICES]
        counted += min(each.participants, told.count(f"counted in version {each.version}"))
    return {
        "rounds with a version": len(rounds),
        "updates counted": counted,
        "updates lost or not made": len(numbers) * len(DEVICES) - counted,
        "gaps between rounds without a process": sum(
            any(one.closed < at < following.opened for at in sampler.empty)
            for one, following in itertools.pairwise(rounds)
        ),
        "median seconds from plan to version": statistics.median([each.closed - each.opened for each in rounds] or [0])
        / 1000,
    }


async def on_timers(path: Path, rounds: int) -> tuple[dict[str, float], dict[str, float]]:
    """Return the figures of the measured rounds, and of those with a kill."""
    further = range(rounds + 1, rounds + 1 + len(VICTIMS))
    async with prepared(path, rounds=further[-1], interval=10.0) as fleet:
        await asyncio.sleep((-2 - time.time()) % PERIOD)
        sampler = Sampler(fleet.directory)
        with timers(fleet.directory):
            used = await measure(sampler, rounds)
            kills = [await kill_in_round(sampler, *each) for each in zip(VICTIMS, further, strict=True)]
    return count(sampler, range(1, rounds + 1)) | used, count(sampler, further) | {"processes killed": sum(kills)}


async def resident(path: Path, rounds: int) -> dict[str, float]:
    """Return the figures of a fleet whose processes stay."""
    # A round takes about six seconds. These rounds lie between those on timers, so that they do not compete.
    async with prepared(path, rounds=rounds, interval=PERIOD - 6.0) as fleet:
        await asyncio.sleep((PERIOD / 2 - time.time()) % PERIOD)
        sampler = Sampler(fleet.directory)
        await fleet.start_roles()
        used = await measure(sampler, rounds)
    return count(sampler, range(1, rounds + 1)) | used


async def compare(path: Path, rounds: int) -> bool:
    """Run both fleets and print the table; return whether the fleet on timers met its figure."""
    (timed, killed), stayed = await asyncio.gather(
        on_timers(path / "timers", rounds), resident(path / "resident", rounds)
    )
    print(f"{'':<40}{'on timers':>12}{'resident':>12}{'with kills':>12}")
    for key in timed | killed:
        print(
            f"{key:<40}"
            + "".join(f"{round(each[key], 1) if key in each else '':>12}" for each in (timed, stayed, killed))
        )
    lost = timed["updates lost or not made"] + killed["updates lost or not made"]
    return not lost and timed["gaps between rounds without a process"] == rounds - 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    # A device's status keeps 50 rounds.
    parser.add_argument("--rounds", type=int, default=20, choices=range(2, 48), metavar="2..47")
    parser.add_argument("--dir", type=Path, help="keep both fleets and their logs here")
    options = parser.parse_args()
    systemctl("show", "--property=Version")
    os.environ |= ENVIRONMENT
    with tempfile.TemporaryDirectory(prefix="fleetfed-timers-") as temporary:
        good = asyncio.run(compare(options.dir or Path(temporary), options.rounds))
    print(f"{options.rounds} rounds, no lost update, and no process between them: {'met' if good else 'MISSED'}")
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
