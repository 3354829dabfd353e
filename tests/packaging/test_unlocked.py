"""Covers the first examples as a user gets them: from the wheel, without a clone and without the lock file."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from fleetfed_testing.readme import improve_deployed_model
from packaging.version import Version

from tests.packaging.test_wheel import ROOT, build_wheel, run

pytestmark = [pytest.mark.wheel, pytest.mark.timeout(3600)]

TUTORIALS = ROOT / "docs" / "tutorials"
UV = Path(sys.executable).with_name("uv")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
SUPPORTED = sorted(re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"])), key=Version)
# The newest libraries drop old Pythons, and the oldest have no wheels for new ones.
PYTHON_BY_RESOLUTION = {"highest": SUPPORTED[-1], "lowest-direct": SUPPORTED[0]}


def has_version(python: str | Path, version: str) -> bool:
    # A shim of pyenv exists even if it cannot run.
    if not shutil.which(python):
        return False
    return subprocess.run([python, "-V"], capture_output=True, text=True).stdout.startswith(f"Python {version}.")


def find_python(version: str) -> str | Path:
    """Return an installed Python of this version, or else install conda-forge's."""
    prefix = ROOT / f".venv-python-{version}"
    from_conda = prefix / "bin/python"
    # The absolute path keeps uv from choosing by itself.
    for python in (sys.executable, shutil.which(f"python{version}"), from_conda):
        if python and has_version(python, version):
            return python
    if not shutil.which("micromamba"):
        pytest.fail(f"this test needs Python {version}. Put python{version} or micromamba on the PATH")
    # The second requirement excludes the free-threaded build, for which some libraries have no wheel.
    wanted = (f"python={version}", f"python_abi=*=*_cp{version.replace('.', '')}")
    channel = ("--override-channels", "--channel=conda-forge")
    run("micromamba", "create", "--quiet", "--yes", "--prefix", prefix, *channel, *wanted, cwd=ROOT)
    return from_conda


def direct_requirements(*extras: str) -> list[str]:
    found = list(PROJECT["dependencies"])
    for extra in extras:
        for line in PROJECT["optional-dependencies"][extra]:
            included = re.fullmatch(r"fleetfed\[(.+)\]", line)
            found += direct_requirements(*included[1].split(",")) if included else [line]
    return found


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("dist")
    build_wheel(directory)
    return next(directory.glob("*.whl"))


class Environment:
    """A virtual environment with the wheel."""

    def __init__(self, wheel: Path, resolution: str) -> None:
        self._wheel = wheel
        self._resolution = resolution
        # Temporary directories may be in memory, and TensorFlow takes gigabytes.
        self.path = ROOT / f".venv-wheel-{resolution}"
        self.python = self.path / "bin/python"
        self.fleetfed = self.path / "bin/fleetfed"

    def install(self, *extras: str) -> None:
        version = PYTHON_BY_RESOLUTION[self._resolution]
        run(UV, "venv", "--clear", "--python", find_python(version), self.path, cwd=self._wheel.parent)
        assert has_version(self.python, version)
        options = ["--python", str(self.python), "--only-binary=:all:", f"--resolution={self._resolution}"]
        # To uv, the wheel's requirements are direct only if the command names them.
        wanted = [f"{self._wheel}[{','.join(extras)}]", *direct_requirements(*extras)]
        run(UV, "pip", "install", *options, *wanted, cwd=self._wheel.parent)


@pytest.fixture(params=PYTHON_BY_RESOLUTION)
def environment(wheel: Path, request: pytest.FixtureRequest) -> Iterator[Environment]:
    made = Environment(wheel, request.param)
    yield made
    shutil.rmtree(made.path, ignore_errors=True)


def test_the_demo_and_the_examples_without_keras_need_only_its_extra(environment: Environment, tmp_path: Path) -> None:
    environment.install("demo")
    printed = run(environment.fleetfed, "demo", "--devices=5", "--gateways=1", "--rounds=3", "--json", cwd=tmp_path)
    assert json.loads(printed)["final_accuracy"] > 0.8

    before, after = improve_deployed_model(tmp_path, environment.path)
    assert after > before + 65

    description, *_ = re.findall(r"```toml\n(# pumps.toml.*?)```", (TUTORIALS / "sensors.md").read_text(), re.DOTALL)
    (tmp_path / "pumps.toml").write_text(description)
    run(environment.fleetfed, "init", "acme", "--model=pumps.toml", "--hub=box", "--dir=acme", cwd=tmp_path)
    assert (tmp_path / "coordinator.invitation").exists()


def test_the_python_tutorial_trains_and_saves_a_model(environment: Environment, tmp_path: Path) -> None:
    environment.install("notebook", "model")
    example = "".join(re.findall(r"```python\n(.*?)```", (TUTORIALS / "simulate.md").read_text(), re.DOTALL))
    printed = run(environment.python, "-c", f"{example}print(run.history[-1]['accuracy'])", cwd=tmp_path)
    assert float(printed.split()[-1]) > 0.75
    assert (tmp_path / "digits.tflite").exists()
