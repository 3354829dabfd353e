"""Covers the crontab entry that `site` installs, with this user's real crontab and under a fleet name of its own."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from fleetfed.cli.app import run
from fleetfed.shared.clock import DAY, unix_ms
from fleetfed.shared.trust import x509
from tests.ansible.bed import ROOT, environment

pytestmark = [pytest.mark.slow, pytest.mark.needs("crontab")]


def test_scheduled_job_renews_crls_in_a_bare_environment_and_reports_failures(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "ansible", tmp_path / "collections" / "ansible_collections" / "fleetfed" / "fleet")
    (tmp_path / "software").mkdir()
    (tmp_path / "software" / "current").symlink_to(sys.prefix)
    assert run(["keys", "init", "--fleet", "demo", "--dir", str(tmp_path / "keys")]) == 0
    variables = {"fleetfed_fleet": f"test-{os.getpid()}", "pki_directory": str(tmp_path), "pki_crl_days": 200}
    inventory = tmp_path / "100% hosts.yml"
    inventory.write_text(json.dumps({"all": {"vars": variables}}))
    last = yaml.safe_load((ROOT / "ansible" / "playbooks" / "site.yml").read_text())[-1]
    (tmp_path / "play.yml").write_text(json.dumps([last]))

    def schedule(*options: str) -> list[str]:
        command = [str(environment() / "ansible-playbook"), "-i", inventory.name, "play.yml", *options]
        env = os.environ | {"ANSIBLE_COLLECTIONS_PATH": str(tmp_path / "collections")}
        subprocess.run(command, cwd=tmp_path, env=env, stdin=subprocess.DEVNULL, check=True)
        lines = subprocess.run(["crontab", "-l"], capture_output=True, text=True, check=False).stdout.splitlines()
        return [line for line in lines if str(tmp_path) in line]

    try:
        (entry,) = schedule()
    finally:
        assert schedule("-e", "pki_schedule=") == []
    *times, job = entry.split(maxsplit=5)
    assert times == ["17", "6", "*", "*", "1"]
    assert job.count("%") == job.count("\\%") == 1
    env = {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path)}
    # Without its registry, the playbook fails after it has renewed the lists.
    (tmp_path / "keys" / "members.json").unlink()
    command = ["sh", "-c", job.replace("\\%", "%")]
    mailed = subprocess.run(command, cwd="/", env=env, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    assert b"failed=1" in mailed.stdout
    assert x509.earliest_end(tmp_path / "keys" / "tls" / "crl-site.pem") > unix_ms() + 199 * DAY
