"""Run the same job on FleetFed and on Flower's deployment runtime, with TLS and secure aggregation on both.

    python -m bench.learning.versus_flower mnist.npz

Five devices train the CNN. Flower's clients train the same .tflite file in LiteRT, so the framework is the same.
This script scores each final model on MNIST's test set.

A proxy counts one device's TCP payload, including TLS and the first model. CPU time and memory cover whole process
trees, including their start-up. Each device runs in the installation whose size is printed. The first run creates these
installations from PyPI, in the directories .venv-fleetfed* and .venv-flower*. Needs Linux and an idle machine:
Flower discards a process that takes over 30 s to start.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Mapping
from pathlib import Path

from bench import ROOT
from bench.support import flower, mnist
from bench.support.comparison import on_fleetfed, on_flower
from bench.support.comparison.job import CARD, Job
from bench.support.comparison.meter import Result
from bench.support.environments import install, installed_mb
from fleetfed.shared.data.dataset import Dataset

DEVICES = 5
FRAMEWORK = "ai-edge-litert>=2.1,<3"
MAX_EXAMPLES = 1000
"""The default limit of a device's weight in both systems."""

Column = dict[str, str]


def column(result: Result, accuracy: float, *, base: Path, device: Path) -> Column:
    """Format a run's figures. ``base`` is the environment ``device`` without its framework."""
    return {
        "Test accuracy": f"{100 * accuracy:.1f} %",
        "Device: bytes sent": f"{result.bytes_up / 1e6:.2f} MB",
        "Device: bytes received": f"{result.bytes_down / 1e6:.2f} MB",
        "Device: CPU time": f"{result.device_cpu_seconds:.1f} s",
        "Device: peak memory": f"{result.device_peak_mb:,.0f} MB",
        "Device: installed size": f"{installed_mb(device):,.0f} MB",
        "  without LiteRT": f"{installed_mb(base):,.0f} MB",
        "Servers: CPU time": f"{result.server_cpu_seconds:.1f} s",
        "Elapsed time": f"{result.seconds:.0f} s",
    }


def measure_fleetfed(job: Job, test: Dataset) -> Column:
    base = install("fleetfed", str(ROOT))
    device = install("fleetfed-device", f"{ROOT}[device]")
    result = asyncio.run(on_fleetfed.run(job, device))
    return column(result, job.accuracy(result.weights, test), base=base, device=device)


def measure_flower(job: Job, test: Dataset) -> Column:
    base = install("flower", flower.REQUIREMENT)
    device = install("flower-litert", flower.REQUIREMENT, FRAMEWORK)
    result = asyncio.run(on_flower.run(job, server_environment=base, device_environment=device))
    return column(result, job.accuracy(result.weights, test), base=base, device=device)


def print_table(columns: Mapping[str, Column]) -> None:
    print(f"{'':24}" + "".join(f"{name:>16}" for name in columns))
    for row in columns["FleetFed"]:
        print(f"{row:24}" + "".join(f"{each[row]:>16}" for each in columns.values()))


def main() -> None:
    parser = mnist.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--examples", type=int, default=600, help="training examples per device")
    parser.add_argument("--seed", type=int, default=1, help="seed of the initial weights and of the partition")
    options = parser.parse_args()
    if options.examples % CARD.batch or not 0 < options.examples <= MAX_EXAMPLES:
        parser.error(f"--examples must be a multiple of {CARD.batch}, from {CARD.batch} to {MAX_EXAMPLES}")
    test = mnist.load(options.mnist, "test")
    with tempfile.TemporaryDirectory() as directory:
        job = Job(
            directory=Path(directory),
            devices=DEVICES,
            rounds=options.rounds,
            examples=options.examples,
            seed=options.seed,
        )
        job.write(mnist.load(options.mnist, "train"))
        columns = {"FleetFed": measure_fleetfed(job, test), "Flower": measure_flower(job, test)}
    print(f"{job.devices} devices with {job.examples} examples each, {job.rounds} rounds, {flower.REQUIREMENT}")
    print_table(columns)


if __name__ == "__main__":
    main()
