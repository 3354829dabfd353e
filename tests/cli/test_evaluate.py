"""`fleetfed round evaluate`: waiting for the round, and describing its result."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest
from fleetfed_testing.command_line import Shell, call
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.replies import reply, reply_table
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cli.evaluate import describe
from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.control.replies import ComparisonRow, DriftRow, RoundRow
from fleetfed.shared.wire.messages import Command

Step = Callable[[], Coroutine[Any, Any, object]]


def while_it_waits(monkeypatch: pytest.MonkeyPatch, *steps: Step) -> None:
    """Let the command see a new status before the first of these steps of the fleet, and after each."""
    loop = asyncio.get_running_loop()

    async def watch(_: ControlClient) -> AsyncIterator[None]:
        yield
        for step in steps:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(step(), loop))
            yield

    monkeypatch.setattr(ControlClient, "watch", watch)


@pytest.mark.long
async def test_evaluate_waits_for_its_round_and_creates_no_version(
    shell: Shell, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    north.correct = 7
    while_it_waits(monkeypatch, lambda: world.run_round(north))
    shown = await shell("round evaluate")
    assert shown.startswith("version 2 on 3 devices: accuracy 0.7")
    assert "30 held-out examples" in shown
    row = json.loads(await shell("round evaluate --json"))
    assert (row["round"], row["evaluates"], row["version"]) == (4, 2, 0)


@pytest.mark.usefixtures("shell")
async def test_an_aborted_evaluation_fails(
    world: World, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    while_it_waits(monkeypatch, lambda: world.ask(Command.ROUND_ABORT, reason="not now"))
    code, answer = await asyncio.to_thread(call, capsys, "round", "evaluate")
    assert (code, answer["detail"].startswith("round 3 was aborted: not now")) == (1, True)


def test_evaluation_reports_when_no_device_has_held_out_examples() -> None:
    (line,) = describe(reply(RoundRow, evaluates=4, contributors=3))
    assert line.startswith("version 4 on 3 devices: no device has held-out examples")


def test_the_comparison_with_a_release_and_the_drift_get_a_line_each() -> None:
    comparison = reply_table(ComparisonRow, metric="accuracy", candidate=0.9, release=0.8, release_version=2)
    drift = reply_table(DriftRow, release=2, labels=0.25, inputs=0.5, changes=["more of class 3"])
    assert describe(reply(RoundRow, evaluates=4, comparison=comparison, drift=drift))[1:] == [
        "accuracy on the same examples: 0.9 for version 4, 0.8 for release 2",
        "drift since release 2: labels 0.25, inputs 0.50; more of class 3",
    ]
