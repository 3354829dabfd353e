"""Covers `docs/tutorials/wrist.md` and `examples/robots.md`: each leads from raw data to an application in 40 lines."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.documents import ROOT, File, Reader, steps

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


def follow(path: str, directory: Path) -> list[str]:
    """Follow a document; return what its application prints each time."""
    pytest.importorskip("tensorflow")
    page = list(steps(ROOT / path))
    # The first line of a block names its file.
    assert sum(len(step.text.splitlines()) - 1 for step in page if isinstance(step, File)) <= 40
    with Reader(directory) as reader:
        output = [(str(step), reader.follow(step)) for step in page]
    return [text for line, text in output if line == "python app.py"]


def test_wrist_example_learns_activities_within_its_privacy_budget(tmp_path: Path) -> None:
    pytest.importorskip("dp_accounting")
    (printed,) = follow("docs/tutorials/wrist.md", tmp_path)
    fleet = tmp_path / "fleet"
    assert json.loads((fleet / "report.json").read_text())["final_accuracy"] > 0.85
    lines = zip(printed.splitlines(), ("typing", "walking", "running"), strict=True)
    # The windows of one recording share its posture, so their errors come together.
    assert sum(line.split().count(activity) for line, activity in lines) >= 9
    ledger = json.loads((fleet / "watch-0" / "state" / "status.json").read_text())["privacy"]
    assert (ledger["participations"], ledger["left"]) == (10, 0)


def test_robot_example_learns_the_class_and_the_box(tmp_path: Path) -> None:
    (printed,) = follow("examples/robots.md", tmp_path)
    answers = re.findall(r"\[(.*?)\] -> (\w+) \[(.*?)\]", printed)
    assert [label for _, label, _ in answers] == ["crate", "pole", "cable"]
    boxes = np.array([(true.split(), found.split()) for true, _, found in answers], float)
    assert np.abs(boxes[:, 0] - boxes[:, 1]).mean() < 0.1
