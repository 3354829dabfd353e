"""Covers how the test suite treats a program that is not installed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest
from fleetfed_testing.programs import require

@pytest.mark.needs("tinyproxy")
def test_marked(): assert False

def test_required(): assert not require("tinyproxy")

@pytest.mark.needs("git", "faketime")
def test_one_of_two_installed(): assert False

@pytest.mark.needs("git")
def test_installed(): pass
"""


@pytest.mark.long
def test_run_without_a_program_skips_its_tests_and_names_the_package(tmp_path: Path) -> None:
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "git").touch()
    support = Path(__file__).parents[1] / "support"
    environment = {"PATH": str(tmp_path), "PYTHONPATH": str(support), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "fleetfed_testing.programs"],
        cwd=tmp_path,
        env=os.environ | environment | {"PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 more tests: sudo apt install tinyproxy-bin\n   1 more test: sudo apt install faketime\n" in done.stdout
    assert "1 passed, 3 skipped" in done.stdout
