"""Covers the forwarding modules that lead pyright to the real source files."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from fleetfed_testing.documents import ROOT

from tests.editor import write_forwarding_modules

SOURCES = {
    "sdk/exports.py": "__all__ = ['listed']\ndef listed(): ...\ndef unlisted(): ...",
    "shared/__init__.py": "def in_package(): ...",
    "shared/clock.py": "def public(): ...\nif True:\n    def _private(): _local = 1\n_TABLE = [_ for _ in ()]",
}


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A tiny clone with the real configuration."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for name, text in SOURCES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    write_forwarding_modules(tmp_path)
    return tmp_path


def defining_file(clone: Path, module: str, function: str) -> Path | None:
    """Import a function with pyright's search path: the clone, and then its `extraPaths`."""
    extra_paths = tomllib.loads((clone / "pyproject.toml").read_text())["tool"]["pyright"]["extraPaths"]
    search_path = [str(clone / each) for each in (".", *extra_paths)]
    script = f"import sys; sys.path[:0] = {search_path}; from {module} import {function} as found"
    script += "; print(found.__code__.co_filename)"
    done = subprocess.run([sys.executable, "-I", "-S", "-B", "-c", script], capture_output=True, text=True)
    return None if done.returncode else Path(done.stdout.strip())


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("module", "function", "source"),
    [
        ("fleetfed", "listed", "sdk/exports.py"),
        ("fleetfed", "unlisted", "sdk/exports.py"),
        ("fleetfed.shared", "in_package", "shared/__init__.py"),
        ("fleetfed.shared.clock", "public", "shared/clock.py"),
        ("fleetfed.shared.clock", "_private", "shared/clock.py"),
    ],
)
def test_an_import_on_pyrights_search_path_ends_in_the_real_file(
    clone: Path, module: str, function: str, source: str
) -> None:
    assert defining_file(clone, module, function) == clone / source


def test_a_second_run_follows_a_renamed_module_and_tolerates_a_syntax_error(clone: Path) -> None:
    (clone / "shared/clock.py").rename(clone / "shared/timer.py")
    (clone / "shared/unfinished.py").write_text("def (")
    write_forwarding_modules(clone)
    assert defining_file(clone, "fleetfed.shared.timer", "public") == clone / "shared/timer.py"
    assert not list(clone.rglob("clock.py"))
