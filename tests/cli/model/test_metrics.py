"""`fleetfed model metrics` prints the metrics per class and per site."""

from __future__ import annotations

import json

from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from tests.cloud_coordinator.coordinator.training.test_metrics import finding


async def test_model_metrics_are_printed_once_devices_report_counts(shell: Shell, world: World) -> None:
    assert "run `fleetfed round evaluate --metric recall`" in await shell("model metrics")
    north = ScriptedGateway(world.fleet, "north", list("abcde"))
    north.answers = finding(0.6)
    await shell("round start --rounds 1 --monitor recall")
    await world.run_round(north)
    text = await shell("model metrics --matrix")
    assert "version 3 on the held-out examples of 5 devices" in text
    assert "class support precision recall f1 iou 0 500 0.600 0.600 0.600 0.429" in text
    assert "0 300 200 0 0 0 1 0 300 200" in text
    assert "north 5 0.600" in text
    assert json.loads(await shell("model metrics --site north --json"))["holdout"]["per_class"]["recall"] == [0.6] * 5
    assert "recall" in await shell("round list")
