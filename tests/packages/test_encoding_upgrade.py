"""Covers the changelog's upgrade step for a device whose log is not UTF-8, from the last release without `encoding`."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.containers import require_engine
from fleetfed_testing.programs import require
from fleetfed_testing.releases import check_out

from deploy.packages import build
from tests.ansible.bed import ROOT, VOLUMES, run
from tests.packages.builds import code_package, library_package
from tests.packages.hosts import NETWORK, Host, image

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("packages")]

OWN_NETWORK = f"{NETWORK}-encoding"
HUB, BOARD = HOSTS = Host("hub", OWN_NETWORK), Host("board", OWN_NETWORK)
OLD, NEW = "/packages/fleetfed_0.4.0_all.deb", "/packages/fleetfed_1.0_all.deb"
RUNTIME = "/packages/fleetfed-runtime_*"
LOG = "/packages/pump.csv"
PUMPS = 'model = "detector"\nperiod = 1\nchannels.flow = { unit = "m³/h", range = [0, 300] }\n'


def write_files(directory: Path, scratch: Path) -> None:
    directory.mkdir()
    for name in ("runtime", "server"):
        shutil.copy(library_package(name), directory)
    check_out("27eb084d", scratch)
    build.build_code(scratch, "0.4.0", directory, fast=True)
    code_package("1.0", directory)
    build.build_hub(directory)
    (directory / "pumps.toml").write_text(PUMPS)
    flows = np.random.default_rng(0).normal(100, 1, 2000)
    rows = (f"{1_780_000_000 + second};{flow:.2f} m³/h\n" for second, flow in enumerate(flows))
    (directory / "pump.csv").write_text("time;flow\n" + "".join(rows), encoding="latin-1")


@pytest.fixture
def old_fleet(tmp_path: Path) -> Iterator[None]:
    if os.geteuid() != 0:
        pytest.skip("needs root for systemd in containers")
    require("mmdebstrap")
    require_engine()
    write_files(tmp_path / "packages", tmp_path / "old")
    try:
        run("docker", "network", "create", "--internal", OWN_NETWORK, check=False)
        HUB.up(image("bookworm"), tmp_path / "packages", *VOLUMES)
        BOARD.up(image("bullseye"), tmp_path / "packages", *VOLUMES)
        HUB.shell(f"apt-get install --yes {RUNTIME} /packages/fleetfed-server_* /packages/fleetfed-hub_* {OLD}")
        HUB.shell("cd /root; fleetfed init acme --hub hub --model /packages/pumps.toml --minimum-cohort 2")
        HUB.shell("fleetfed join /root/hub.invitation; fleetfed join /root/coordinator.invitation --one-host")
        invitation = json.loads(HUB.shell("fleetfed invite device --json"))["invitation"]
        BOARD.shell(f"dpkg -i {OLD} {RUNTIME}; fleetfed join {invitation} --data {LOG}")
        BOARD.wait("ls /var/lib/fleetfed/device/state/models/*.tflite")
        yield
    finally:
        for host in HOSTS:
            host.down()
        run("docker", "network", "rm", OWN_NETWORK, check=False)


def data_problem() -> str:
    return json.loads(BOARD.shell("fleetfed-device check --trial || true"))["default"]["data"]


def upgrade_step() -> list[str]:
    """Return the changelog's commands for this host."""
    block = re.search(r"```\n( *sudo FLEETFED_UPGRADE_SET=.*?)```", (ROOT / "CHANGELOG.md").read_text(), re.DOTALL)
    assert block is not None
    text = block[1].replace("sudo ", "").replace("apt install ./*.deb", f"dpkg -i {NEW}")
    return text.strip().splitlines()


@pytest.mark.usefixtures("old_fleet")
def test_log_with_latin1_units_holds_the_upgrade_until_the_documented_step() -> None:
    assert data_problem() == ""
    assert "encoding" in BOARD.shell("! fleetfed join --set device.data.encoding=windows-1252 2>&1")
    said = BOARD.shell(f"! dpkg -i {NEW} 2>&1")
    assert "windows-1252" in said, said
    assert "stays on 0.4.0-" in said
    assert (BOARD.running_version(), data_problem()) == ("0.4.0", "")

    assert "stays on 0.4.0-" in BOARD.shell(f"! FLEETFED_UPGRADE_SET=device.data.decimal=. dpkg -i {NEW} 2>&1")
    assert (BOARD.running_version(), data_problem()) == ("0.4.0", "")

    for command in upgrade_step():
        BOARD.shell(command)
    assert (BOARD.running_version(), data_problem()) == ("1.0", "")
    assert BOARD.shell("dpkg --audit; find /var/lib/fleetfed -name 'next-*'") == ""
