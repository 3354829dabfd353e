"""Covers `examples/vibration.md`: its scripts detect faults with default settings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from fleetfed_testing.documents import ROOT, File, Reader, steps
from fleetfed_testing.waiting import PATIENCE

PAGE = ROOT / "examples" / "vibration.md"
SECOND_PART = "## Deploy a classifier"


@pytest.mark.parametrize("part", [{"last": SECOND_PART}, {"first": SECOND_PART}])
def test_each_part_of_the_example_needs_at_most_40_lines_of_code(part: dict[str, str]) -> None:
    lines = []
    for step in steps(PAGE, **part):
        lines += (step.text if isinstance(step, File) else step.line).splitlines()
    assert sum(bool(line.partition("#")[0].strip()) for line in lines) <= 40


@pytest.mark.slow
@pytest.mark.tensorflow
def test_every_machine_detects_a_damaged_bearing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # One command builds the model and runs all rounds.
    monkeypatch.setattr("fleetfed_testing.documents.PATIENCE", 4 * PATIENCE)
    with Reader(tmp_path) as reader:
        output = "".join(reader.follow(step) for step in steps(PAGE, last=SECOND_PART))
    assert "Each device standardizes the inputs" in output
    assert "Warning" not in output
    assert re.search(r"Version 21 is released to applications, with error [\d.]+", output)
    assert not list(tmp_path.glob("fleet/coordinator/**/*.npz"))
    areas = [float(each) for each in re.findall(r"AUC ([\d.]+)", output)]
    assert len(areas) == 5
    assert min(areas) >= 0.98, output


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_fault_that_one_of_20_machines_records_is_recognized_on_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed_testing.documents.PATIENCE", 4 * PATIENCE)
    with Reader(tmp_path) as reader:
        output = "".join(reader.follow(step) for step in (next(steps(PAGE)), *steps(PAGE, first=SECOND_PART)))
    assert (tmp_path / "plant/coordinator/validation.npz").exists(), "or no score would decide the release"
    before, after = map(int, re.findall(r"bearing: (\d+) of 100", output))
    assert before <= 5, output
    assert after >= 90, output
    assert min(map(int, re.findall(r"(?:idle|running): (\d+) of 100", output))) >= 95, output
