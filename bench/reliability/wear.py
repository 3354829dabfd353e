"""Bytes that each process of an idle fleet writes to disk, scaled to a day.

The fleet runs on Mosquitto with the rendered configuration, and has trained FedKeeper's CNN for two rounds. The figure
is ``write_bytes`` of /proc/PID/io (Linux), so the temporary directory must not be on a tmpfs. Exit status 1: a process
exceeds the limit.

    python -m bench.reliability.wear
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
from fleetfed_testing.engines import MosquittoBroker
from fleetfed_testing.local_fleet import LocalFleet, prepared

from fleetfed.models import zoo

LIMIT: Final = 50e6
_SETTLE: Final = 75
"""Seconds until the training processes have exited, which adds their writes to those of their devices."""


def use_cnn(fleet: LocalFleet) -> None:
    """Give the fleet the CNN, random images, and default settings."""
    model, data, rng = zoo.load("fedkeeper_cnn"), fleet.directory.path / "data.npz", np.random.default_rng(0)
    fleet.model.write_bytes(model.data)
    fleet.model.with_suffix(".card").write_bytes(model.card.encode())
    np.savez(data, x=rng.random((32, 28, 28, 1), np.float32), y=rng.integers(10, size=32))
    sources = {name: {"path": str(data)} for name in fleet.devices}
    fleet.settings = replace(fleet.settings, data=sources, device={}, rounds={}, tables={"autostart": False})


def written(fleet: LocalFleet) -> dict[str, int]:
    """Return the bytes that each process has written so far."""
    supervisor = fleet.fleet.supervisor
    counters = {name: Path(f"/proc/{supervisor.pid(name)}/io").read_text().split() for name in supervisor.names()}
    return {name: int(words[words.index("write_bytes:") + 1]) for name, words in counters.items()}


async def measure(root: Path, seconds: float) -> dict[str, float]:
    """Return each process's bytes per idle day."""
    async with prepared(root, devices=5, engine=MosquittoBroker()) as fleet:
        use_cnn(fleet)
        await fleet.start()
        await fleet.held_by_all(1)
        await fleet.begin(2)
        await fleet.held_by_all(3)
        await asyncio.sleep(_SETTLE)
        before = written(fleet)
        if not any(before.values()):
            raise SystemExit(f"the kernel counts no writes to {root}. Set TMPDIR to a directory on a disk.")
        await asyncio.sleep(seconds)
        return {name: (count - before[name]) * 86400 / seconds for name, count in written(fleet).items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    seconds = 60 * parser.parse_args().minutes
    with tempfile.TemporaryDirectory() as directory:
        found = asyncio.run(measure(Path(directory) / "fleet", seconds))
    print(f"{'':<14}{'per idle day':>14}{'limit':>9}")
    for name, daily in sorted(found.items()):
        print(f"{name:<14}{daily / 1e6:>11.1f} MB{LIMIT / 1e6:>6.0f} MB")
    return int(max(found.values()) > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
