"""Covers the AppArmor rule from `join` to a purge. No test loads a profile into the kernel."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from fleetfed_testing.programs import require

from fleetfed.broker import apparmor
from fleetfed.shared.errors import ConfigError

BROKER = Path("/var/lib/fleetfed/broker")
RULE = "/var/lib/fleetfed/broker/** r,"
POSTRM = Path(__file__).parents[2] / "deploy/packages/files/postrm"

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the package's script needs GNU sed")


class Machine:
    """A directory with Mosquitto's profile, and a parser that records its calls."""

    def __init__(self, root: Path, name: str) -> None:
        self.root = root
        self.profile = root / name
        self.profile.write_text(f"profile mosquitto /usr/sbin/mosquitto {{\n  include if exists <local/{name}>\n}}\n")
        self.local = root / "local" / name
        self.local.parent.mkdir()
        self.calls = root / "calls"
        self.set_parser(f'echo "$@" >>{self.calls}')

    def set_parser(self, script: str) -> None:
        parser = self.root / "apparmor_parser"
        parser.write_text(f"#!/bin/sh\n{script}\n")
        parser.chmod(0o755)

    def purge(self) -> None:
        (function,) = re.findall(r"(?ms)^remove_apparmor_rule\(\).*?^}", POSTRM.read_text())
        subprocess.run(["/bin/sh", "-euc", f"{function}\nremove_apparmor_rule {self.root}"], check=True)


@pytest.fixture(params=["mosquitto", "usr.sbin.mosquitto"])
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Machine:
    monkeypatch.setattr(apparmor, "PROFILES_DIRECTORY", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    return Machine(tmp_path, request.param)


def test_rule_is_added_once_and_a_purge_leaves_only_the_owners_lines(machine: Machine) -> None:
    machine.local.write_text("/srv/before r,")
    machine.local.chmod(0o640)
    apparmor.allow(BROKER)
    apparmor.allow(BROKER)
    text = machine.local.read_text()
    assert [line for line in text.splitlines() if not line.startswith("#")] == ["/srv/before r,", RULE]
    machine.local.write_text(text + "/srv/broker/** r,\n")
    machine.purge()
    assert machine.local.read_text() == "/srv/before r,\n/srv/broker/** r,\n"
    assert machine.local.stat().st_mode & 0o777 == 0o640
    assert machine.calls.read_text() == f"--replace --skip-read-cache --write-cache {machine.profile}\n" * 2


def test_low_port_adds_the_capability_and_a_purge_removes_it(machine: Machine) -> None:
    apparmor.allow(BROKER)
    apparmor.allow(BROKER, low_port=True)
    rules = [line for line in machine.local.read_text().splitlines() if not line.startswith("#")]
    assert rules == [RULE, "capability net_bind_service,"]
    assert len(machine.calls.read_text().splitlines()) == 2
    machine.purge()
    assert machine.local.read_text() == ""


def test_rule_that_the_owner_wrote_is_neither_repeated_nor_purged(machine: Machine) -> None:
    machine.local.write_text(f"  {RULE}\n")
    apparmor.allow(BROKER)
    machine.purge()
    assert machine.local.read_text() == f"  {RULE}\n"


def test_machine_without_a_profile_is_not_changed(machine: Machine) -> None:
    machine.profile.unlink()
    apparmor.allow(BROKER)
    machine.purge()
    assert (machine.local.exists(), machine.calls.exists(), apparmor.advice(BROKER)) == (False, False, "")


def test_disabled_profile_is_not_loaded(machine: Machine) -> None:
    (machine.root / "disable").mkdir()
    (machine.root / "disable" / machine.profile.name).symlink_to(machine.profile)
    apparmor.allow(BROKER)
    machine.purge()
    assert not machine.calls.exists()


def test_profile_without_local_additions_is_reported(machine: Machine) -> None:
    machine.profile.write_text("/usr/sbin/mosquitto {}")
    with pytest.raises(ConfigError, match="lacks the line `include if exists"):
        apparmor.allow(BROKER)
    assert not machine.local.exists()


def test_failed_reload_is_reported_and_stops_no_purge(machine: Machine) -> None:
    machine.set_parser("echo syntax error >&2; exit 1")
    with pytest.raises(ConfigError, match="syntax error"):
        apparmor.allow(BROKER)
    machine.purge()
    assert machine.local.read_text() == ""


@pytest.mark.parametrize("name", ["broker", 'my "hub", {a,b}*\n/** w'])
def test_real_parser_compiles_one_rule_with_one_wildcard(machine: Machine, name: str) -> None:
    apparmor.allow(Path("/srv", name))
    (machine.root / "apparmor_parser").unlink()
    options = ["--skip-kernel-load", "--skip-cache", "--dump=rule-exprs", f"--base={machine.root}"]
    command = [require("apparmor_parser"), *options, str(machine.profile)]
    dump = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    (expression,) = re.findall(r"(?s)aare: /srv.*?-> +(.*?\]\*)\n", dump)
    assert re.fullmatch(expression, f"/srv/{name}/state/acl")
    assert not re.fullmatch(expression, f"/srv/{name.replace('*', 'x')}-other/acl")
    assert expression.count("]*") == 1
