"""The packages of this source tree, and new machines for each job. With ``FLEETFED_BED`` set, the machines stay."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from fleetfed_testing.containers import require_engine
from fleetfed_testing.programs import require

from deploy.packages import build
from tests.acceptance.machine import Machine
from tests.ansible.bed import ROOT, run
from tests.packages.builds import code_package, library_package

NETWORK = "fleetfed-test-acceptance"


@pytest.fixture(scope="session")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if os.geteuid() != 0:
        pytest.skip("needs root for systemd in containers")
    require("mmdebstrap")
    require_engine()
    directory = tmp_path_factory.mktemp("packages")
    directory.chmod(0o755)
    for name in ("runtime", "server", "images"):
        shutil.copy(library_package(name), directory)
    code_package("1.0", directory)
    build.build_hub(directory)
    shutil.copytree(ROOT / "deploy/compose/digits", directory / "deploy/compose/digits")
    return directory


@pytest.fixture(scope="module")
def machines(packages: Path) -> Iterator[Callable[[str], Machine]]:
    """Boots a machine with a name."""
    booted = []

    def boot(name: str) -> Machine:
        machine = Machine(name, NETWORK)
        booted.append(machine)
        machine.boot(packages)
        return machine

    run("docker", "network", "create", "--internal", NETWORK, check=False)
    yield boot
    if not os.environ.get("FLEETFED_BED"):
        for machine in booted:
            machine.down()
        run("docker", "network", "rm", NETWORK, check=False)


@pytest.fixture(scope="module")
def laptop(machines: Callable[[str], Machine]) -> Machine:
    """Its home looks like a clone after `make packages`. Both architectures have this machine's packages."""
    machine = machines("laptop")
    machine.type("mkdir dist; ln -s /packages dist/amd64; ln -s /packages dist/arm64; ln -s /packages/deploy .")
    return machine
