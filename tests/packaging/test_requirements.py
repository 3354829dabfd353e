"""Covers the lists of packages outside of pyproject.toml: each has what its role depends on."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from fleetfed.models.builder.environment import SUPPORTED_KERAS_VERSIONS, SUPPORTED_TENSORFLOW_VERSIONS
from fleetfed.shared.mqtt.paho_fixes import PAHO_VERSION

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
NETWORK, DATA = ("proxy",), ("audio", "images", "parquet")
IMAGES = {
    "gateway": NETWORK,
    "device": (*NETWORK, *DATA),
    "coordinator": (*NETWORK, *DATA, "pkcs11", "postgres", "privacy", "s3"),
}


def requirements(machine: str, *extras: str) -> list[Requirement]:
    lines = [*PROJECT["dependencies"], *(line for extra in extras for line in PROJECT["optional-dependencies"][extra])]
    found = map(Requirement, lines)
    return [each for each in found if each.marker is None or each.marker.evaluate({"platform_machine": machine})]


@pytest.mark.parametrize("role", IMAGES)
def test_an_image_pins_every_extra_of_its_role(role: str) -> None:
    text = (ROOT / "deploy" / "requirements" / f"{role}.txt").read_text()
    pins = dict(re.findall(r"^([\w-]+)==(\S+)", text, re.MULTILINE))
    for each in (*requirements("x86_64", role, *IMAGES[role]), Requirement("pysocks")):
        assert each.name == "fleetfed" or pins[each.name] in each.specifier, each


def test_every_extra_is_in_an_image_or_explicitly_excluded() -> None:
    too_large = {"dask", "mlflow", "model", "torch"}
    for_workstations = {"demo", "notebook", "tensorboard"}
    assert set(PROJECT["optional-dependencies"]) == too_large.union(for_workstations, IMAGES, *IMAGES.values())


def test_armv7_install_script_covers_all_device_and_gateway_requirements() -> None:
    script = (ROOT / "tests" / "arm" / "install.sh").read_text()
    names = {*re.findall(r"python3-(\w+)", script), *re.findall(r"'([\w-]+)>=", script)}
    assert {each.name.replace("pynacl", "nacl") for each in requirements("armv7l", "device", "gateway")} <= names


@pytest.mark.parametrize(
    ("name", "tested"),
    [
        ("keras", SUPPORTED_KERAS_VERSIONS),
        ("tensorflow", SUPPORTED_TENSORFLOW_VERSIONS),
        ("paho-mqtt", (PAHO_VERSION,)),
    ],
)
def test_pip_allows_exactly_the_versions_that_the_code_accepts(name: str, tested: tuple[str, ...]) -> None:
    lines = PROJECT["dependencies"] + PROJECT["optional-dependencies"]["model"]
    (requirement,) = (each for each in map(Requirement, lines) if each.name == name)
    versions = [f"{major}.{minor}" for major in range(9) for minor in range(99)]
    assert tuple(requirement.specifier.filter(versions)) == tested
