"""Covers the rule that every package branches on the mode only in `modes`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BRANCH = re.compile(
    r"(\bis|\bis not|==|!=|\bin|\bcase) \(?Mode\.(PLAIN|SECURE)"
    r"|\.(mode|secure) (is|==|!=) "
    r"|\b(if|not|and|or) [\w.]+\.secure\b"
    r"|(isinstance\(.*|case )\b(Plain|Secure)Config"
)


@pytest.mark.long_cases
@pytest.mark.parametrize("package", ["device", "gateway", "cloud_coordinator", "sdk", "cli"])
def test_code_outside_the_modes_package_does_not_compare_the_mode(package: str) -> None:
    found = [
        f"{path.relative_to(ROOT)}:{number}"
        for path in (ROOT / package).rglob("*.py")
        if path.parent.name != "modes"
        for number, line in enumerate(path.read_text().splitlines(), start=1)
        if BRANCH.search(line)
    ]
    assert not found, "move the decision to `modes`, or make it a property of both kinds of `AggregationConfig`"
