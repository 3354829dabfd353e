"""Covers the first examples as a user gets them: from the wheel, without a clone and without the lock file."""

from __future__ import annotations

import json
import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from fleetfed_testing.readme import improve_deployed_model

from tests.packaging.test_wheel import ROOT, build_wheel, run

pytestmark = [pytest.mark.wheel, pytest.mark.timeout(3600)]

TUTORIALS = ROOT / "docs" / "tutorials"
UV = Path(sys.executable).with_name("uv")


def direct_requirements(*extras: str) -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    found = list(project["dependencies"])
    for extra in extras:
        for line in project["optional-dependencies"][extra]:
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
        run(UV, "venv", "--clear", "--python", sys.executable, self.path, cwd=self._wheel.parent)
        options = ["--python", str(self.python), "--only-binary=:all:", f"--resolution={self._resolution}"]
        # To uv, the wheel's requirements are direct only if the command names them.
        wanted = [f"{self._wheel}[{','.join(extras)}]", *direct_requirements(*extras)]
        run(UV, "pip", "install", *options, *wanted, cwd=self._wheel.parent)


@pytest.fixture(params=["highest", "lowest-direct"])
def environment(wheel: Path, request: pytest.FixtureRequest) -> Iterator[Environment]:
    made = Environment(wheel, request.param)
    yield made
    shutil.rmtree(made.path)


def test_the_demo_and_the_examples_without_keras_need_only_its_extra(environment: Environment, tmp_path: Path) -> None:
    environment.install("demo")
    printed = run(environment.fleetfed, "demo", "--devices=5", "--gateways=1", "--rounds=3", "--json", cwd=tmp_path)
    assert json.loads(printed)["final_accuracy"] > 0.8

    before, after = improve_deployed_model(tmp_path, environment.path)
    assert after > before + 100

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
