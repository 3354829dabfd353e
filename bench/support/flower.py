"""Run a script with Flower, which gets an environment of its own: this project does not depend on it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from bench.support.environments import install

REQUIREMENT = "flwr==1.42.*"


def run_with_flower(script: str, *arguments: object) -> dict[str, Any]:
    """Run a script of this directory, and return its last line of output as JSON. The first call installs Flower."""
    python = install("flower", REQUIREMENT) / "bin" / "python"
    command = [*map(str, (python, Path(__file__).with_name(script), *arguments))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{script} failed with status {done.returncode}:\n{done.stderr[-2000:]}")
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result
