"""Covers which Python the Makefile chooses. Each fake Python is the real one, with another version number."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from fleetfed_testing.programs import require

ROOT = Path(__file__).parents[2]
FAKE_PYTHON = """\
#!/bin/sh
case $1 in
-V) echo Python 3.{minor}.0 ;;
-c) code=$2; shift 2; exec '{python}' -S -c "import sys; sys.version_info = (3, {minor}, 0); $code" "$@" ;;
*) echo "3.{minor} was asked to run $*"; exit 1 ;;
esac
"""

pytestmark = pytest.mark.needs("make")


def make(home: Path, pythons: dict[str, int], *arguments: str) -> str:
    """Run make with only these Pythons and their minor versions. It stops at the first use of the chosen one."""
    for name in ("Makefile", "pyproject.toml", "uv.lock", "hatch_build.py"):
        shutil.copy(ROOT / name, home)
    (home / "bin").mkdir()
    for name in ("sed", "echo"):
        (home / "bin" / name).symlink_to(shutil.which(name) or name)
    for name, minor in pythons.items():
        file = home / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(FAKE_PYTHON.format(python=sys.executable, minor=minor))
        file.chmod(0o755)
    environment = {"PATH": str(home / "bin"), "HOME": str(home)}
    done = subprocess.run([require("make"), *arguments], cwd=home, env=environment, capture_output=True, text=True)
    return done.stdout + done.stderr


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("pythons", "chosen"),
    [
        ({"bin/python3": 13, "bin/python3.11": 11}, "3.11"),
        ({"bin/python3": 13, "bin/python3.12": 12}, "3.13"),
        ({"bin/python3": 99, "bin/python3.14": 14}, "3.14"),
        ({"bin/python3": 10, "bin/python3.12": 12}, "3.12"),
        ({"bin/python3": 99, ".pyenv/versions/3.12.1/bin/python3": 12}, "3.12"),
    ],
)
def test_make_creates_the_environment_with_a_supported_python_if_there_is_one(
    tmp_path: Path, pythons: dict[str, int], chosen: str
) -> None:
    assert f"{chosen} was asked to run -m venv .venv\n" in make(tmp_path, pythons, "demo")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("pythons", "arguments", "found"),
    [
        ({"bin/python3": 99}, ["demo"], "python3 is Python 3.99.0"),
        ({"bin/python3": 10}, ["test"], "python3 is Python 3.10.0"),
        ({}, ["test"], "python3 is missing"),
        ({"bin/python3": 12, "bin/python3.99": 99}, ["demo", "PYTHON=python3.99"], "python3.99 is Python 3.99.0"),
    ],
)
def test_make_with_an_unsupported_python_names_the_versions_and_how_to_get_one(
    tmp_path: Path, pythons: dict[str, int], arguments: list[str], found: str
) -> None:
    printed = make(tmp_path, pythons, *arguments)
    assert f"FleetFed needs Python 3.11 to 3.14, but {found}." in printed
    assert "uv python install 3.14" in printed
    assert "was asked to run" not in printed
