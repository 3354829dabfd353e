"""Lists that the coordinator sends in pages arrive whole."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.replies import reply_table
from fleetfed_testing.scripted_coordinator import Scripted
from fleetfed_testing.waiting import PATIENCE

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.pages import ask_contributors, ask_costs, ask_devices, ask_gateways, ask_rounds, ask_versions
from fleetfed.shared.control.commands import ListCosts, ListDevices
from fleetfed.shared.control.replies import (
    CostPage,
    CostRow,
    DeviceCounts,
    DevicePage,
    DeviceRow,
    GatewayPage,
    GatewayRow,
    RoundRow,
    VersionRow,
)
from fleetfed.shared.wire.envelope import MessageId
from fleetfed.shared.wire.messages import Request


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("limit", "below", "numbers", "questions"),
    [(3, None, [7, 6, 5], 2), (100, None, [7, 6, 5, 4, 3, 2, 1], 4), (2, 3, [2, 1], 1), (9, 1, [], 0)],
)
async def test_long_round_list_is_fetched_in_pages(
    operator: OperatorConfig,
    coordinator: Scripted,
    limit: int,
    below: int | None,
    numbers: list[int],
    questions: int,
) -> None:
    def two_at_once(request: Request, message: MessageId) -> list[tuple[str, bytes]]:
        first = request.arguments.get("below", 8) - 1
        rows = [reply_table(RoundRow, round=first - each) for each in range(min(2, request.arguments["limit"], first))]
        return [coordinator.answer(message, result={"rounds": rows})]

    coordinator.script = two_at_once
    async with ControlClient(operator, timeout=PATIENCE) as client:
        found = await ask_rounds(client, limit=limit, below=below)
    assert [row.round for row in found] == numbers
    assert len(coordinator.heard) == questions


def answer_with(coordinator: Scripted, *results: dict[str, Any]) -> None:
    pages = iter(results)
    coordinator.script = lambda _, message: [coordinator.answer(message, result=next(pages))]


def asked(coordinator: Scripted, name: str) -> list[Any]:
    """Return one argument of every request."""
    return [request.arguments.get(name) or None for request, _, _ in coordinator.heard]


async def test_version_pagination_stops_at_an_empty_page(operator: OperatorConfig, coordinator: Scripted) -> None:
    answer_with(
        coordinator, *({"versions": [reply_table(VersionRow, version=n) for n in page]} for page in ((9, 8), (7,), ()))
    )
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert [row.version for row in await ask_versions(client, limit=5)] == [9, 8, 7]
    assert (asked(coordinator, "below"), asked(coordinator, "limit")) == ([None, 8, 7], [5, 3, 2])


async def test_gateway_pagination_continues_to_the_last_page(operator: OperatorConfig, coordinator: Scripted) -> None:
    answer_with(
        coordinator,
        *(
            reply_table(GatewayPage, gateways=[reply_table(GatewayRow, id=name, state="ready")], next=after)
            for name, after in (("a", "a"), ("b", ""))
        ),
    )
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert [row.id for row in (await ask_gateways(client)).gateways] == ["a", "b"]
    assert asked(coordinator, "after") == [None, "a"]


async def test_device_pagination_keeps_the_filter_and_stops_at_the_limit(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    def page(*names: str) -> dict[str, Any]:
        rows = [reply_table(DeviceRow, id=name, site="north", state="ready", gateway="g") for name in names]
        return reply_table(DevicePage, devices=rows, next=names[-1], counts=reply_table(DeviceCounts))

    answer_with(coordinator, page("a", "b"), page("c"))
    async with ControlClient(operator, timeout=PATIENCE) as client:
        found = await ask_devices(client, ListDevices(site="north", limit=3))
    assert [row.id for row in found.devices] == ["a", "b", "c"]
    assert [asked(coordinator, name) for name in ("after", "limit", "site")] == [[None, "b"], [3, 1], ["north"] * 2]


async def test_cost_pagination_excludes_rounds_that_end_between_pages(
    operator: OperatorConfig, coordinator: Scripted
) -> None:
    def page(number: int, *, more: bool) -> dict[str, Any]:
        row = reply_table(CostRow, round=number, money=None, gain=None)
        prices = {"currency": "EUR", "device_watts": 1.0, "server_watts": 1.0}
        return reply_table(CostPage, rows=[row], total=row, more=more, last=2, metric="accuracy", prices=prices)

    answer_with(coordinator, page(1, more=True), page(2, more=False))
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert [row.round for row in (await ask_costs(client, ListCosts())).rows] == [1, 2]
    assert (asked(coordinator, "last")[1], asked(coordinator, "skip")) == (2, [None, 1])


async def test_ask_contributors_returns_all_pages_or_none(operator: OperatorConfig, coordinator: Scripted) -> None:
    answer_with(coordinator, {"devices": ["a", "b"], "total": 3}, {"devices": ["c"], "total": 3})
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert await ask_contributors(client, 4) == ("a", "b", "c")
        assert asked(coordinator, "skip") == [None, 2]
        coordinator.script = lambda _, message: [coordinator.answer(message, error="unknown", detail="not kept")]
        assert await ask_contributors(client, 1) is None
