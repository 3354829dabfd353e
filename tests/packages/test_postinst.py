"""Covers the package's script with an upgrade's settings. Its paths lie in a directory, and its programs are stubs."""

import os
import re
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "deploy/packages/files/postinst"
PROGRAM = 'echo "$*" >> "$ROOT/calls"; case "$*" in $FAILING) exit 1 ;; esac'
SAVING = "join --timeout 120 --set=a=1"
STAGED = ("var/lib/fleetfed/device/next-device.toml", "var/lib/fleetfed/config/device/next-device.toml")


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def root(tmp_path):
    write(tmp_path / "postinst", re.sub(r"(?<= )/(?=opt/|var/|run/|etc/)", f"{tmp_path}/", SCRIPT.read_text()))
    programs = {f"bin/{name}": "exit 0" for name in ("dpkg-query", "systemd-sysusers", "sync")}
    programs |= {"bin/systemd-detect-virt": "exit 1", "bin/stat": "echo 0"}
    programs |= {f"opt/fleetfed/{name}/bin/fleetfed": PROGRAM for name in ("unpacked", "releases/old")}
    for name, text in programs.items():
        write(tmp_path / name, f"#!/bin/sh\n{text}\n")
    for name in ("opt/fleetfed/unpacked/VERSION", "run/systemd/system/x", "var/lib/fleetfed/config/device/joined.json"):
        write(tmp_path / name)
    (tmp_path / "opt/fleetfed/current").symlink_to("releases/old")
    return tmp_path


def configure(root, settings="a=1", failing="nothing"):
    write(root / "calls")
    environment = {
        "PATH": f"{root}/bin:{os.defpath}",
        "ROOT": root,
        "FLEETFED_UPGRADE_SET": settings,
        "FAILING": failing,
    }
    done = subprocess.run(
        [root / "postinst", "configure"], env=environment, capture_output=True, text=True, check=False
    )
    return done.returncode, (root / "calls").read_text().splitlines().count(SAVING), done.stderr


def test_settings_are_saved_also_if_the_link_has_moved_already(root):
    assert [configure(root), configure(root), configure(root, "")] == [(0, 1, ""), (0, 1, ""), (0, 0, "")]


def test_failure_to_save_gives_the_command_that_repeats_it(root):
    status, _, said = configure(root, failing=SAVING)
    assert (status, said.splitlines()[-1]) == (0, "To save them, run: fleetfed join --set=a=1")


def test_failed_upgrade_leaves_no_settings(root):
    for name in STAGED:
        write(root / name)
    assert configure(root, failing="*--upgrade-from*")[:2] == (1, 0)
    assert not list(root.rglob("next-*"))
