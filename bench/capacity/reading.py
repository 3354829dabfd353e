"""What does it cost to read a table or a log? Exit status 1: a ratio exceeds its limit.

- ``table``: pandas or a device reads a clean CSV file of 200,000 rows, each with 64 numbers and a label. Each runs as a
  process, so its time includes Python's start and its imports.
- ``parsing``: the same in a process that has already started.
- ``log``: a device reads a log of 300 days with 8 channels and a row a minute, and then again after one more line. It
  keeps nothing in memory in between, as when its training process has ended.

Each time is the CPU time of the shortest of ``--repeats`` runs.

    python -m bench.capacity.reading
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import numpy as np
import pandas

from bench.capacity.growth import CHANNELS, write_log
from fleetfed.models import zoo
from fleetfed.models.sensors import description
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.logs import read_log
from fleetfed.shared.data.readings.payloads import Skipped

ROWS: Final = 200_000
WITH_PANDAS: Final = "import pandas, sys; pandas.read_csv(sys.argv[1])"
AS_DEVICE: Final = """
import pathlib, sys
from fleetfed.models import zoo
from fleetfed.shared.data import config, dataset
dataset.load(config.DataConfig(path=pathlib.Path(sys.argv[1])), zoo.load_card("digits"))
"""


def cpu_seconds(job: Callable[[], object]) -> float:
    began = os.times()
    job()
    return sum(os.times()[:4]) - sum(began[:4])


def table_in(directory: Path) -> Path:
    path = directory / "table.csv"
    if not path.exists():
        rng = np.random.default_rng(1)
        header = ",".join([*(f"p{number}" for number in range(64)), "label"])
        cells = np.c_[rng.random((ROWS, 64)), rng.integers(10, size=ROWS)]
        np.savetxt(path, cells, ["%.4f"] * 64 + ["%d"], ",", header=header, comments="")
    return path


def table(directory: Path) -> tuple[float, float]:
    """Return the seconds of a process that reads the table with pandas, and of one that reads it as a device does."""
    path = table_in(directory)

    def run(program: str) -> float:
        return cpu_seconds(lambda: subprocess.run([sys.executable, "-P", "-c", program, path], check=True))

    return run(WITH_PANDAS), run(AS_DEVICE)


def parsing(directory: Path) -> tuple[float, float]:
    """Return the seconds that pandas and a device need in this process."""
    path, card = table_in(directory), zoo.load_card("digits")
    return cpu_seconds(lambda: pandas.read_csv(path)), cpu_seconds(lambda: dataset.load(DataConfig(path=path), card))


def log(directory: Path) -> tuple[float, float]:
    """Return the seconds that a device needs for the whole log, and after one more line."""
    path = directory / "pump.csv"
    write_log(path, 300)
    ranges = "".join(f"channels.{name}.range = [0, 100]\n" for name in CHANNELS)
    (directory / "pump.toml").write_text(f'model = "detector"\nperiod = 60\nwindow = 30\n{ranges}')
    series = description.build(directory / "pump.toml").card.series
    assert series is not None
    with tempfile.TemporaryDirectory(dir=directory) as cache:
        config = DataConfig(path=path, cache=Path(cache))
        whole = cpu_seconds(lambda: read_log(path, config, series, Skipped()))
        with path.open("a") as file:
            file.write("2026-10-28T00:00:00" + ",20.125" * len(CHANNELS) + "\n")
        return whole, cpu_seconds(lambda: read_log(path, config, series, Skipped()))


LIMITS: Final = {table: 3.0, parsing: 5.0, log: 0.25}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    print(f"{'':<10}{'baseline ms':>12}{'job ms':>12}{'ratio':>8}{'limit':>8}")
    has_failed = False
    for compare, limit in LIMITS.items():
        with tempfile.TemporaryDirectory() as directory:
            baseline, job = np.min([compare(Path(directory)) for _ in range(options.repeats)], axis=0)
        print(
            f"{compare.__name__:<10}{1000 * baseline:12.0f}{1000 * job:12.0f}{job / baseline:8.2f}{limit:8g}",
            flush=True,
        )
        has_failed |= bool(job > limit * baseline)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
