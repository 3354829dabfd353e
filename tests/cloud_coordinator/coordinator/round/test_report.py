"""A finished round's result for gateways, and its report for operators."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.round.report import make_report, result_of
from fleetfed.shared.wire.envelope import parse_header
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.results import short_id


@pytest.mark.long
async def test_the_result_names_the_proposal_of_a_failed_sum(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START)
    await world.run_round(north)
    record, (exchange,) = world.store.round(1), world.store.exchanges(1)
    assert record is not None
    assert result_of(record, [exchange]).left_out == {}
    proposal = parse_header(exchange.proposal).fields.message_id
    failed = replace(exchange, failed="out_of_range")
    assert result_of(record, [failed]).left_out == {"out_of_range": short_id(proposal)}


@pytest.mark.long
async def test_the_report_adds_up_all_gateways_and_groups_unknown_reasons(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START)
    await world.run_round(north)
    (exchange,) = world.store.exchanges(1)
    first = replace(exchange, declined={"busy": 2, "made_up": 1})
    second = replace(exchange, declined={"busy": 1, "invented": 4}, failed="out_of_range")
    assert make_report([first, second], None, {"loss": 0.5}) == {
        "declined": {"busy": 3, "other": 5},
        "committed": 6,
        "failed_reveals": {"out_of_range": 1},
        "loss": 0.5,
    }
