"""A table compares a run with the paper's result."""

from __future__ import annotations

import pytest

from fleetfed.sdk.simulation.papers import report
from fleetfed.sdk.simulation.papers.measure import RowResult
from fleetfed.sdk.simulation.papers.tables import PublishedResult, Table


@pytest.mark.parametrize(("percent", "reached"), [(95, "2"), (99, "MISSED")])
def test_table_shows_the_paper_and_the_first_round_that_reaches_it(percent: int, reached: str) -> None:
    published = PublishedResult(accuracy=percent / 100, rounds=13, device_bytes=9000)
    table = Table(title="Digits", model="digits", settings={}, published=published)
    row = RowResult(
        accuracy=[0.5, 0.95, 0.9899],
        examples=[10] * 3,
        bytes_up=[1000, 2000, 4000],
        bytes_down=[5000] * 3,
        rounds_of={"d-01": 3},
    )
    lines = report.markdown(table, {"a": row}).splitlines()[-2:]
    ours, theirs = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    assert ours == ["a", "99.0 %", "81.3 %", "3", reached, "30", "2.3 kB up, 5.0 kB down"]
    assert theirs == ["The paper", f"{percent} %", "", "13", "", "", "9.0 kB"]
