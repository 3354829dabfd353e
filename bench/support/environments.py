"""Install packages in virtual environments that are separate from the development environment."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from bench import ROOT


def install(name: str, *requirements: str) -> Path:
    """Install the requirements with their bytecode in ``.venv-NAME``, and return that directory."""
    environment = ROOT / f".venv-{name}"
    uv = [str(Path(sys.executable).with_name("uv")), "--quiet", "--no-config"]
    if not environment.exists():
        print(f"installing {' '.join(requirements)} in {environment}", file=sys.stderr)
        subprocess.run([*uv, "venv", "--python", sys.executable, environment], check=True)
    # FleetFed's code changes more often than its version.
    options = ["--python", str(environment), "--compile-bytecode", "--reinstall-package", "fleetfed"]
    subprocess.run([*uv, "pip", "install", *options, *requirements], check=True)
    return environment


def installed_mb(environment: Path) -> float:
    """Return the size of an environment's files in MB. Python itself is only linked, so it does not count."""
    files = (path for path in environment.rglob("*") if path.is_file() and not path.is_symlink())
    return sum(path.stat().st_size for path in files) / 1e6
