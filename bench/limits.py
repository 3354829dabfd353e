"""Run every benchmark that has a limit at a small size, for `make bench`. Exit with 1 if one fails.

They run one after another, because they would disturb each other's measurements. A benchmark is skipped if the
machine lacks its datasets, a user's systemd or containers. The table at the end says so.

    python -m bench.limits
    python -m bench.limits scale reliability    # by name or by directory
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench import ROOT

FAILED: Final = "FAILED"


@dataclass(frozen=True)
class Benchmark:
    """One run of a script.

    Attributes:
        module: The script's module, relative to `bench`.
        options: The options that make it small. ``{data}`` stands for the directory ``FLEETFED_DATASETS``.
        environment: The Makefile's environment that runs it; empty for the current one.
        datasets: The files that it needs in that directory.
        needs_systemd: Whether it calls ``systemctl --user``.
        needs_containers: Whether it builds and boots the hosts of the package tests.
    """

    module: str
    options: str = ""
    environment: str = ""
    datasets: tuple[str, ...] = ()
    needs_systemd: bool = False
    needs_containers: bool = False


BENCHMARKS: Final = (
    Benchmark("capacity.scale", "--devices 10000 --mode masked --rounds 1 --site-brokers"),
    Benchmark("capacity.load", "--devices 200 --mode secure"),
    Benchmark("capacity.growth"),
    Benchmark("capacity.reading", "--repeats 2"),
    Benchmark("learning.control", "non_iid regression --modes secure"),
    Benchmark("learning.forgetting"),
    Benchmark(
        "learning.imported",
        "{data}/mlperf-tiny {data}/cifar10-sample.npz --parts build step",
        ".venv-tf",
        datasets=("mlperf-tiny", "cifar10-sample.npz"),
    ),
    Benchmark("learning.pretrained", "--tasks lora", ".venv-torch"),
    Benchmark("learning.projects", "{data} wifi", ".venv-tf", datasets=("projects/wifi.npz",)),
    Benchmark("learning.sensors", "{data} --fleet-only", datasets=("skab.npz", "rooms.npz", "solar.npz")),
    Benchmark("learning.slow_device", "--rounds 4"),
    Benchmark("learning.unequal_data", "--times 10 --seeds 11"),
    Benchmark("reliability.crash"),
    Benchmark("reliability.month", "--days 3"),
    Benchmark("reliability.reconnect", "--devices 200"),
    # With fewer rounds, caches that fill look like growth.
    Benchmark("reliability.soak"),
    Benchmark("reliability.standby", "--kills 3"),
    Benchmark("reliability.timers", "--rounds 2", needs_systemd=True),
    Benchmark("reliability.wear", "--minutes 2"),
    Benchmark("security.canary_audit"),
    Benchmark("security.secure_aggregation", "--devices 100"),
    Benchmark("traffic.idle", "--keepalive 3 --pings 21"),
    Benchmark("traffic.link_bytes", "--devices 5 --gateways 1 --rounds 8"),
    Benchmark("traffic.reconnect_bytes"),
    Benchmark("traffic.slow_link", "--kbits 64"),
    Benchmark("training.device_memory", "--rounds 2 --formats npz"),
    Benchmark("training.frozen_base", environment=".venv-tf"),
    Benchmark("training.models", "lenet5 --again", ".venv-tf"),
    Benchmark("training.round", "{data}", datasets=("mlperf-tiny", "cameras", "deployed", "cifar10-sample.npz")),
    Benchmark("training.sandbox", needs_containers=True),
    Benchmark("training.sensor_cost"),
    Benchmark(
        "training.step", "{data} --turns 9", datasets=("mlperf-tiny", "cameras/yolov8n_192_full_integer_quant.tflite")
    ),
    Benchmark("training.task_memory"),
)


def has_user_systemd() -> bool:
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return runtime is not None and Path(runtime, "systemd").is_dir()


def can_boot_containers() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, ("docker", "mmdebstrap")))


def run(benchmark: Benchmark) -> str:
    """Run a benchmark, and return its outcome for the table."""
    data = Path(os.environ.get("FLEETFED_DATASETS", "")).absolute()
    for name in benchmark.datasets:
        if not (data / name).exists():
            return f"skipped: set FLEETFED_DATASETS to a directory that contains {name}"
    if benchmark.needs_systemd and not has_user_systemd():
        return "skipped: this user has no systemd"
    if benchmark.needs_containers and not can_boot_containers():
        return "skipped: it needs root, Docker and mmdebstrap"

    python = sys.executable
    if benchmark.environment:
        if subprocess.call(["make", "--silent", f"{benchmark.environment}/.ready"], cwd=ROOT):
            return FAILED
        python = f"{benchmark.environment}/bin/python"

    options = [option.format(data=data) for option in benchmark.options.split()]
    command = [python, "-m", f"bench.{benchmark.module}", *options]
    print("\n$", *command, flush=True)
    if subprocess.call(command, cwd=ROOT):
        return FAILED
    return "passed"


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.limits", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="run only these scripts or directories")
    selected = []
    for name in parser.parse_args().names:
        found = [each for each in BENCHMARKS if name in (f"bench.{each.module}", each.module, *each.module.split("."))]
        if not found:
            known = ", ".join(each.module for each in BENCHMARKS)
            parser.error(f"no benchmark with a limit is called {name}. Choose from {known}")
        selected += found

    table = [f"\n{'benchmark':<30}{'seconds':>8}  outcome"]
    failed = []
    for benchmark in dict.fromkeys(selected or BENCHMARKS):
        began = time.monotonic()
        outcome = run(benchmark)
        table.append(f"{benchmark.module:<30}{time.monotonic() - began:8.0f}  {outcome}")
        if outcome == FAILED:
            failed.append(benchmark.module)
    print(*table, sep="\n", flush=True)
    if failed:
        sys.exit(f'To repeat the failures, run `make bench ARGS="{" ".join(failed)}"` on an idle machine.')


if __name__ == "__main__":
    main()
