"""Covers the workflows in .github/, which no other test runs."""

from __future__ import annotations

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
