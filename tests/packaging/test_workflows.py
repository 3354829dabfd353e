"""Covers the workflows in .github/, which no other test runs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from tests.run_all import LANES

WORKFLOWS = Path(__file__).parents[2] / ".github" / "workflows"

pytestmark = pytest.mark.skipif(not WORKFLOWS.is_dir(), reason="the source archive has no workflows")


def _jobs(name: str) -> dict:
    return yaml.safe_load((WORKFLOWS / name).read_text())["jobs"]


def test_nightly_matrix_runs_each_suite_once() -> None:
    matrix = _jobs("nightly.yml")["suites"]["strategy"]["matrix"]["suites"]
    assert sorted(" ".join(matrix).split()) == sorted(suite for lane in LANES for suite in lane)


@pytest.mark.parametrize("name", ["ci.yml", "nightly.yml", "release.yml"])
def test_checkouts_keep_no_credentials(name: str) -> None:
    steps = [step for job in _jobs(name).values() for step in job["steps"]]
    checkouts = [step for step in steps if step.get("uses", "").startswith("actions/checkout@")]
    assert {step.get("with", {}).get("persist-credentials") for step in checkouts} == {False}


def test_every_release_job_waits_for_the_check_of_the_pins() -> None:
    jobs = _jobs("release.yml")
    # GitHub rejects cycles, so every other job depends on the only one that needs none.
    (first,) = (job for job in jobs.values() if "needs" not in job)
    assert first["steps"][-1] == {"run": "make check-pins audit"}
    assert not [name for name, job in jobs.items() if "if" in job or "continue-on-error" in job]


@pytest.mark.parametrize("name", ["ci.yml", "nightly.yml", "release.yml"])
def test_actions_name_a_version_or_a_hash_because_make_pin_skips_branches(name: str) -> None:
    actions = [step["uses"] for job in _jobs(name).values() for step in job["steps"] if "uses" in step]
    assert not [action for action in actions if not re.search(r"@(v[\d.]+|[0-9a-f]{40})$", action)]
