"""Run a script with Flower, which gets an environment of its own: this project does not depend on it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from bench import ROOT

REQUIREMENT = "flwr==1.42.*"
ENVIRONMENT = ROOT / ".venv-flower"
RECORDED = "recorded in November 2026 on a two-core x86-64 machine"
"""The origin of Flower's figures that no script measures."""


def run_with_flower(script: str, *arguments: object) -> dict[str, Any]:
    """Run a script of this directory, and return its last line of output as JSON. The first call installs Flower."""
    python, installed = ENVIRONMENT / "bin" / "python", ENVIRONMENT / REQUIREMENT
    if not installed.exists():
        print(f"installing {REQUIREMENT} from PyPI in {ENVIRONMENT}", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", "--clear", ENVIRONMENT], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", REQUIREMENT], check=True)
        installed.touch()
    command = [*map(str, (python, Path(__file__).with_name(script), *arguments))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{script} failed with status {done.returncode}:\n{done.stderr[-2000:]}")
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result
