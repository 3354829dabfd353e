"""Run programs for another processor under QEMU, with the Python that `tests/arm/install.sh` unpacked."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from fleetfed_testing.local_fleet import LocalFleet

DIRECTORY = Path(os.environ.get("FLEETFED_ARM", Path(__file__).parents[3] / ".arm"))
_MACHINES = {"arm64": "aarch64", "armhf": "armv7l"}


class EmulatedSystem:
    """Python on another processor. Skips the test if it is not installed.

    Args:
        arch: Debian's name of the architecture.
    """

    def __init__(self, arch: str) -> None:
        self.root = DIRECTORY / arch
        self._python = self.root / "usr" / "bin" / "emulated-python"
        if not self._python.exists():
            pytest.skip(f"no emulated {arch}: run `make arm`, which needs Debian's mmdebstrap")
        assert self.run("-c", "import os; print(os.uname().machine)").strip() == _MACHINES[arch]

    def run(self, *arguments: str | Path, given: str = "") -> str:
        """Run Python with these arguments and this input; return its output."""
        done = subprocess.run(
            [self._python, "-P", *arguments], input=given, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    async def start(self, fleet: LocalFleet, name: str) -> None:
        """Start a device or a gateway of a fleet."""
        config = fleet.directory.config(name)
        command = (str(self._python), "-P", "-u", "-m", f"fleetfed.{config.stem}", "run", "--config", str(config))
        await fleet.fleet.supervisor.start(name, command)
