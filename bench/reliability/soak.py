"""What a fleet grows by over many rounds: memory of every process, and bytes on its disk.

Devices train the digits model on a few examples each, so that a round lasts a fraction of a second. The first quarter
of the rounds fills caches and rings; growth is counted over the rest. The limit beside each figure keeps a year of
hourly rounds (8,760) within 7 MB of memory and 100 MB on disk. A device's child is its training process.

    python -m bench.reliability.soak
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from bench.support.process_usage import children
from fleetfed.cloud_coordinator.authority.keys.policy import first_policy
from fleetfed.models import zoo
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.data import datasets
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import FleetDirectory, Settings
from fleetfed.shared.clock import unix_ms

_YEAR = 8_760
_MEMORY = 7e6 / _YEAR
_DISK = 100e6 / _YEAR


@dataclass
class Series:
    """One figure of one process: rounds done, and its value in bytes then."""

    rounds: list[int] = field(default_factory=list)
    values: list[int] = field(default_factory=list)

    def growth(self) -> float:
        """Return bytes per round after the first quarter, by least squares."""
        start = len(self.rounds) // 4
        slope: float = np.polyfit(self.rounds[start:], self.values[start:], 1)[0]
        return slope

    def lasting_growth(self) -> float:
        """Return bytes per round after the first quarter that were never given back, less their largest step.

        A device that happens to train holds more for a moment, so a reading counts as far as none after it is lower;
        the last two have too few after them. One step is no leak: Python's table of interned strings, which `pathlib`
        fills with the names of files, grows once, by 1 to 2 MB.
        """
        floor = np.minimum.accumulate(self.values[::-1])[::-1]
        window = slice(len(self.rounds) // 4, -2)
        rounds, steps = np.diff(self.rounds[window]), np.diff(floor[window])
        largest = steps.argmax()
        return float(np.delete(steps, largest).sum() / np.delete(rounds, largest).sum())


def held_memory(pid: int) -> int:
    """Bytes that a process has written to, from the kernel's sums (Linux).

    Pages of program files do not count: the kernel drops and shares them as other processes come and go.
    """
    rows = (line.split() for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines())
    return 1024 * sum(int(row[1]) for row in rows if row[0] in ("Anonymous:", "Swap:"))


def on_disk(directory: Path) -> int:
    """Bytes of all files below a directory."""
    total = 0
    for path in directory.rglob("*"):
        try:
            total += path.stat().st_size if path.is_file() else 0
        except FileNotFoundError:
            continue
    return total


def sample(fleet: FleetProcesses, rounds: int, found: dict[tuple[str, str], Series]) -> None:
    """Add one reading of every process."""
    for name in fleet.supervisor.names():
        pid = fleet.supervisor.pid(name)
        readings = {"memory": held_memory(pid), "disk": on_disk(fleet.directory.role(name) / "state")}
        if child_pids := children(pid):
            readings["child memory"] = sum(map(held_memory, child_pids))
        for what, value in readings.items():
            series = found.setdefault((name, what), Series())
            series.rounds.append(rounds)
            series.values.append(value)


async def run(*, devices: int, rounds: int, mode: str, root: Path) -> dict[tuple[str, str], Series]:
    """Run a fleet for so many rounds; return its figures by process."""
    tree = topology.build_topology(devices=devices, gateways=1, tiers=1)
    directory = FleetDirectory(root)
    directory.prepare()
    found: dict[tuple[str, str], Series] = {}
    try:
        fleet = FleetProcesses(directory, tree, broker="embedded")
        async with stop_on_exit(fleet):
            keyring = layout.make_keys(directory, tree, now=unix_ms(), policy=first_policy(allow_plain=mode == "plain"))
            port = await fleet.start_broker(keyring)
            ready = zoo.load("digits", 1)
            (directory.path / "model.tflite").write_bytes(ready.data)
            (directory.path / "model.card").write_bytes(ready.card.encode())
            partition = datasets.load(
                "digits", datasets.PartitionConfig(devices=devices, scheme="iid", per_device=32, seed=1)
            )
            for place, examples in zip(tree.devices, partition.devices, strict=True):
                examples.save(directory.role(place.id) / "data.npz")
            settings = Settings(
                model=directory.path / "model.tflite",
                validation=None,
                data={place.id: {"path": "data.npz"} for place in tree.devices},
                rounds={"rounds": rounds, "start_when": devices, "mode": mode},
            )
            layout.write_roles(directory, tree, settings, port=port)
            await fleet.start_roles()
            every, last = max(1, rounds // 40), 0
            async with ControlClient(fleet.operator(layout.WATCHER_ID, port)) as client:
                async for status in client.watch():
                    if status.round >= last + every:
                        last = status.round
                        sample(fleet, last, found)
                        print(f"\rround {last} of {rounds}", end="", file=sys.stderr, flush=True)
                    if status.state == "finished":
                        break
            print(file=sys.stderr)
        return found
    finally:
        directory.release()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=2000)
    parser.add_argument("--devices", type=int, default=5)
    parser.add_argument("--mode", choices=("plain", "secure"), default="secure")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        found = asyncio.run(
            run(devices=options.devices, rounds=options.rounds, mode=options.mode, root=Path(directory) / "fleet")
        )
    rows = {f"{name} {what}": series for (name, what), series in sorted(found.items())}
    if options.json:
        print(json.dumps({name: {"rounds": s.rounds, "bytes": s.values} for name, s in rows.items()}))
        return 0
    print(f"{'':<23}{'at a quarter':>13}{'at the end':>12}{'per round':>12}{'limit':>10}")
    too_much = False
    for name, series in rows.items():
        is_memory = name.endswith("memory")
        limit = _MEMORY if is_memory else _DISK
        growth = series.lasting_growth() if is_memory else series.growth()
        too_much |= growth > limit
        early = series.values[len(series.values) // 4]
        print(
            f"{name:<24}{early / 1e6:>9.2f} MB{series.values[-1] / 1e6:>9.2f} MB{growth:>10.0f} B{limit:>8.0f} B"
            + ("  too much" if growth > limit else "")
        )
    return int(too_much)


if __name__ == "__main__":
    sys.exit(main())
