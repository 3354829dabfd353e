"""`fleetfed privacy plan` and `explain`."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
from click.testing import CliRunner
from fleetfed_testing.command_line import Shell, call
from fleetfed_testing.small_models import write_model

from fleetfed.cli.app import cli


@pytest.mark.slow
@pytest.mark.smoke
def test_privacy_plan_prints_text_and_json() -> None:
    call = ["privacy", "plan", "--epsilon", "4", "--rounds", "64", "--mechanism", "coordinator"]
    said = CliRunner().invoke(cli, call, catch_exceptions=False)
    assert said.exit_code == 0
    assert "noise multiplier" in said.output
    assert "gateway and coordinator" in said.output
    found = json.loads(CliRunner().invoke(cli, [*call, "--json"], catch_exceptions=False).output)
    assert found["epsilon"] <= 4
    assert len(found["budgets"]) == 5


@pytest.mark.slow
@pytest.mark.smoke
def test_privacy_plan_reads_the_model_size_from_its_card(tmp_path: Path) -> None:
    model = write_model(tmp_path)
    call = ["privacy", "plan", "--model", str(model), "--resolution", "20", "--json"]
    found = json.loads(CliRunner().invoke(cli, call, catch_exceptions=False).output)
    assert found["clip_levels"] == pytest.approx(20 * math.sqrt(65), rel=0.01)


def test_cohort_larger_than_the_fleet_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    code, answer = call(capsys, "privacy", "plan", "--devices", 10, "--cohort", 11)
    assert (code, "cohort" in answer["detail"]) == (2, True)


async def test_privacy_explain_reports_rounds_without_noise_as_not_private(shell: Shell) -> None:
    assert "not differentially private" in await shell("privacy explain")
    assert await shell("privacy explain --json") == "{}"
