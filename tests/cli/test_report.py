"""`fleetfed report` against a coordinator."""

from __future__ import annotations

import json

import pytest
from fleetfed_testing.command_line import Shell


async def test_the_report_has_a_table_for_each_group(shell: Shell) -> None:
    found = json.loads(await shell("report --last 1 --json"))
    assert found.keys() == {"first", "last", "metric", "prices", "total", "rounds", "sites", "owners"}
    assert found["rounds"] == [found["total"] | {"round": 1}]
    shown = await shell("report")
    assert (shown.count("total 6"), "(coordinator)" in shown) == (3, True)


@pytest.mark.long
async def test_report_is_limited_to_the_selected_groups_and_rounds(shell: Shell) -> None:
    found = json.loads(await shell("report --by site --json"))
    assert found.keys() & {"rounds", "sites", "owners"} == {"sites"}
    assert (await shell("report --first 3")).startswith("no costs are recorded")


@pytest.mark.long
async def test_report_notes_missing_prices_and_usage_data(shell: Shell) -> None:
    shown = await shell("report --by round")
    assert "No prices are configured" in shown
    assert "6 updates have no usage data" in shown
