"""Covers the wheel that is built from the source distribution: it holds all packages, and nothing else."""

from __future__ import annotations

import fcntl
import os
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest
from fleetfed_testing.programs import require

ROOT = Path(__file__).parents[2]
PACKAGES = ("broker", "cli", "cloud_coordinator", "device", "gateway", "models", "sdk", "shared")


def run(*command: str | Path, cwd: Path, **environment: str) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, env=environment or None)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def build_wheel(out: Path) -> None:
    release = os.environ | {"FLEETFED_REPOSITORY": "Example/fleetfed"}
    run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", out, cwd=ROOT, **release)
    (sdist,) = out.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        # The Python 3.11.2 of Debian 12 has no filters yet.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(out)
    (source,) = (path for path in out.iterdir() if path.is_dir())
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", out, cwd=source)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> zipfile.ZipFile:
    """The wheel, which the first worker builds for all."""
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    out = shared / "dist"
    with (shared / "dist.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(out.glob("*.whl")):
            build_wheel(out)
    (built,) = out.glob("*.whl")
    return zipfile.ZipFile(built)


@pytest.mark.long
def test_every_module_and_data_file_is_in_the_wheel_and_nothing_else(wheel: zipfile.ZipFile) -> None:
    tracked = run(require("git"), "ls-files", *PACKAGES, cwd=ROOT).split() if (ROOT / ".git").exists() else []
    held = {name for name in wheel.namelist() if ".dist-info/" not in name}
    moved = {"sdk/exports.py": "__init__.py", "sdk/py.typed": "py.typed"}
    assert {f"fleetfed/{moved.get(name, name)}" for name in (*tracked, *moved)} <= held
    held -= {f"fleetfed/{name}" for name in moved.values()}
    assert all(name.split("/")[:2][0] == "fleetfed" and name.split("/")[1] in PACKAGES for name in held), held
    assert "fleetfed/models/zoo/digits.tflite" in held


def test_the_wheel_links_to_the_repository_that_built_the_release(wheel: zipfile.ZipFile) -> None:
    (name,) = (name for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    lines = wheel.read(name).decode().splitlines()
    assert "Project-URL: Source, https://github.com/Example/fleetfed" in lines
    assert "Project-URL: Documentation, https://example.github.io/fleetfed/" in lines


@pytest.mark.long
def test_a_release_names_no_page_by_a_path_that_only_a_clone_has(wheel: zipfile.ZipFile) -> None:
    assert len(set(wheel.namelist())) == len(wheel.namelist())
    text = b"".join(wheel.read(name) for name in wheel.namelist() if name.endswith((".py", ".js", "METADATA"))).decode()
    assert not re.findall(r"docs/\S+\.md", text)
    pages = set(re.findall(r"https://example.github.io/fleetfed/([\w/-]+)/", text))
    assert "how-to/data" in pages
    assert not [page for page in pages if not (ROOT / "docs" / f"{page}.md").exists()]


def test_the_package_page_has_only_absolute_links(wheel: zipfile.ZipFile) -> None:
    (name,) = (name for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    links = re.findall(r"\]\((.+?)\)", wheel.read(name).decode())
    assert "https://github.com/Example/fleetfed/raw/HEAD/docs/images/dashboard.png" in links
    assert all(link.startswith("https://") for link in links)


def test_the_source_archive_has_every_tracked_file_except_those_for_git_hosting(wheel: zipfile.ZipFile) -> None:
    tracked = run(require("git"), "ls-files", cwd=ROOT).splitlines() if (ROOT / ".git").exists() else ["Makefile"]
    (source,) = Path(str(wheel.filename)).parent.glob("*/pyproject.toml")
    needed = [name for name in tracked if not name.startswith((".github/", ".pre-commit"))]
    assert not [name for name in needed if not (source.parent / name).exists()]


@pytest.mark.long
def test_every_entry_point_runs_from_the_wheel(wheel: zipfile.ZipFile, tmp_path: Path) -> None:
    wheel.extractall(tmp_path)
    for module, word in (
        ("fleetfed.device", "fleetfed-device"),
        ("fleetfed.gateway", "fleetfed-gateway"),
        ("fleetfed.cli", "fleetfed"),
    ):
        code = (
            f"import sys; sys.path.insert(0, {str(tmp_path)!r}); sys.argv = [{module!r}, '--help']; "
            f"import runpy, fleetfed.shared.errors as e; assert e.__file__.startswith({str(tmp_path)!r}), e.__file__; "
            f"runpy.run_module({module!r}, run_name='__main__')"
        )
        assert word in run(sys.executable, "-c", code, cwd=tmp_path)


@pytest.mark.long
def test_subpackages_are_not_imported_as_top_level_modules() -> None:
    code = "import fleetfed.cli, fleetfed.device.cli, sys; print([n for n in sys.modules])"
    names = run(sys.executable, "-P", "-c", code, cwd=ROOT)
    assert not {f"'{package}'" for package in PACKAGES} & set(names.strip("[]\n").split(", "))
