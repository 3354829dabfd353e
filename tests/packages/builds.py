"""Packages for tests, built as `make packages` does, but with little compression."""

from __future__ import annotations

import platform
import shutil
import tempfile
from pathlib import Path
from typing import Final

from fleetfed_testing.faults import BROKEN

from deploy.packages import build
from deploy.packages.catalog import ROOT

ARCHITECTURE: Final = "arm64" if platform.machine() == "aarch64" else "amd64"
SOURCES: Final = (
    *("broker", "cli", "cloud_coordinator", "device", "gateway", "models", "sdk", "shared"),
    *("pyproject.toml", "hatch_build.py", "README.md"),
)
FAULTS: Final = {
    "import": ("shared/errors.py", "raise SystemExit('broken on purpose')"),
    "training": ("device/training/tflite.py", "TfliteTrainer.train = lambda *_: int('broken on purpose')"),
    "crash": ("device/run_command.py", "raise SystemExit('broken on purpose')"),
    "server": ("cloud_coordinator/coordinator/service.py", "raise SystemExit('broken on purpose')"),
    "boot": ("cli/join/boot.py", f"_start = {BROKEN}"),
    "connection": ("device/link/session.py", "DeviceSession.start = lambda _: None"),
    "masking": ("shared/secure/masking.py", f"mask = {BROKEN}"),
    "patching": ("shared/patch/delta.py", f"apply_patch = {BROKEN}"),
    "serving": ("device/serving/release.py", f"check_file = {BROKEN}"),
    "sensors": ("device/sensors/collector.py", f"Collector.on_message = {BROKEN}"),
    "results": ("device/sensors/monitor.py", f"Monitor._score_anomaly = {BROKEN}"),
}
"""A file and a line to add to it. Each `Job` has a fault. ``crash`` passes the trial, and shows only in the service."""


def library_package(name: str, architecture: str = ARCHITECTURE) -> Path:
    """Return a library package, which later runs reuse."""
    return build.build_libraries(name, architecture, ROOT / "build" / "test-packages" / architecture, fast=True)


def code_package(version: str, out: Path, fault: str = "") -> Path:
    """Build this source tree with another version, and with one of `FAULTS`."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory)
        for name in SOURCES:
            if (ROOT / name).is_dir():
                shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(ROOT / name, source)
        if fault:
            name, line = FAULTS[fault]
            if " = " in line:
                function = line.partition(" = ")[0].rpartition(".")[2]
                assert f"{function}(" in (source / name).read_text(), f"{name} has no {function} to break"
            with (source / name).open("a") as file:
                print(line, file=file)
        return build.build_code(source, version, out, fast=True)
