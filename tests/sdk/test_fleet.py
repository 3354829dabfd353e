"""`Fleet` drives real processes, and they make the same file as a simulation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.simulated_digits import X, Y
from fleetfed_testing.waiting import eventually
from fleetfed_testing.world_client import WorldClient

from fleetfed import Fleet, federated_learning, partition, simulate
from fleetfed.sdk.fleet import _follow
from fleetfed.sdk.local import layout
from fleetfed.shared import toml_text
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.policy import OtherCards
from fleetfed.shared.wire.messages import Command


@pytest.mark.slow
@pytest.mark.parametrize(
    "server",
    [pytest.param(None, marks=pytest.mark.smoke), "fleetfed_testing.trainers:HeavyBall"],
    ids=["default", "custom"],
)
@pytest.mark.filterwarnings("ignore:the last version is worse")
async def test_real_fleet_and_simulation_produce_identical_models(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], server: str | None
) -> None:
    parts = partition(X, Y, devices=3)
    async with prepared(
        tmp_path, devices=3, cohort=2, plain=True, policy={"other_cards": OtherCards.ANY}, trainer="Hurried", seed=1
    ) as local:
        for name, (x, y) in parts.items():
            np.savez(tmp_path / f"{name}.npz", x=x, y=y)
        local.settings = replace(
            local.settings,
            data={name: {"path": str(tmp_path / f"{name}.npz")} for name in parts},
            rounds={"mode": "plain", "start_when": 3, "quorum_fraction": 1.0, "time_budget_factor": 0},
            tables={"autostart": False, "optimizer": {"factory": server or ""}},
        )
        await local.start(without=parts)
        config, identity = tmp_path / "watcher.toml", local.directory.keys / "identities" / layout.WATCHER_ID
        config.write_text(
            toml_text.dumps({"identity": str(identity), "broker": {"host": layout.LOOPBACK_HOST, "port": local.port}})
        )
        # These calls are made while an event loop runs, as in a notebook.
        fleet = Fleet(config, timeout=60)
        with pytest.raises(RejectedError, match="incomplete"):
            fleet.request("model.publish", upload="00")
        with pytest.raises(RejectedError, match="model, card"):
            fleet.request("model.upload", name="../coordinator.db", size=1, offset=0, data=b"x")
        with pytest.raises(RejectedError, match="fraction"):
            federated_learning("digits", fleet=fleet, fraction=20)
        assert fleet.publish("digits") == 2
        for name in parts:
            await local.start_again(name)

        def pace(device: str, number: int) -> float:
            return 20 if device == "d-01" else 0

        simulated: Any = "digits"
        kinds: list[dict[str, Any]] = [{}, {"mode": "secure", "minimum_cohort": 3}, {"seconds": 60, "epochs": 4}]
        kinds += [{"mode": "secure", "minimum_cohort": 3, "update_bytes": 3000}]
        kinds += [{"effective_steps": 7, "robust": "median"}]
        kinds += [{"seconds": 60, "epochs": 4, "robust": "trimmed_mean"}]
        for settings in kinds:
            real = fleet.fit(1, **settings)
            same: dict[str, Any] = {"mode": "plain", "time_budget_factor": 0, **settings}
            simulated = simulate(simulated, parts, 1, server=server, pace=pace, **same)
            assert real.sha256 == simulated.sha256, settings
            (row,) = real.history
            # In plain rounds a gateway limits the weight of each device's held-out score.
            for name in (
                "round",
                "contributors",
                "participants",
                "server_optimizer",
                "training_loss",
                *["holdout_accuracy"] * ("mode" in settings),
            ):
                assert row[name] == simulated.history[-1][name]
        assert row["missing"] == simulated.history[-1]["missing"] == {}
        real = fleet.fit(8)
        simulated = simulate(simulated, parts, 8, server=server, pace=pace, mode="plain", time_budget_factor=0)
        assert real.sha256 == simulated.sha256
        row = real.history[-1]
        assert row["step_factor"] == simulated.history[-1]["step_factor"] == 1 / 3
        # The hint comes from the gateway's list of devices, which follows their presence with a delay.
        await eventually(lambda: fleet.request("fleet.devices", state="ready")["matched"] == 3)
        too_few = asyncio.create_task(asyncio.to_thread(fleet.fit, 1, mode="secure", minimum_cohort=4))
        await local.until(lambda status: status.state == "waiting" and status.below_cohort)
        await local.ask(Command.ROUND_PAUSE)
        assert not (await too_few).history, "no round opens for a site below its cohort"
        assert "`fleetfed round start --minimum-cohort 3`" in capsys.readouterr().out
        enough = row["round"] + 2
        real = federated_learning(fleet=config, loops=1000, fraction=0.5, stop=lambda row: row["round"] > enough)
        assert fleet.status()["state"] == "paused"
    state = local.directory.role(layout.COORDINATOR_ID) / "state"
    assert simulate("digits", parts, 1000, server=server, pace=pace, mode="plain", replay=state).sha256 == real.sha256
    with pytest.raises(ConfigError, match="began round 4 with a different model"):
        simulate("digits", parts, 1000, server=server, replay=state)


class TrainingClient(WorldClient):
    """A client whose fleet finishes its open round before each status request.

    Attributes:
        outages: The number of status requests that get no response.
    """

    def __init__(self, world: World, gateway: ScriptedGateway) -> None:
        super().__init__(world)
        self.outages, self._gateway = 0, gateway

    async def request(self, command: Command, *arguments: Any, **options: Any) -> dict[str, Any]:
        if command == Command.ROUND_STATUS:
            if self.outages:
                self.outages -= 1
                raise NoAnswerError("no route")
            await self._world.pass_time(1_000)
            if self._world.state() == "collecting":
                await self._world.run_round(self._gateway)
        return await super().request(command, *arguments, **options)


@pytest.fixture
async def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TrainingClient]:
    monkeypatch.setattr("fleetfed.sdk.fleet._POLL_INTERVAL_SECONDS", 0)
    world = World(tmp_path, autostart=False)
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    yield TrainingClient(world, north)
    await world.close()


async def test_run_continues_after_an_outage_and_reports_it_once(client: TrainingClient) -> None:
    shown: list[str] = []
    client.outages = 3
    history = await _follow(client, {"rounds": 2}, None, shown.append)
    assert [(row["round"], row["participants"]) for row in history] == [(1, ("a", "b", "c")), (2, ("a", "b", "c"))]
    assert shown[0] == "the coordinator is unreachable: no route"
    assert [line.split()[:2] for line in shown[1:]] == [["round", "1"], ["round", "2"]]


@pytest.mark.long
async def test_stop_pauses_after_the_open_round(client: TrainingClient) -> None:
    history = await _follow(client, {"rounds": 10}, lambda _: True, lambda _: None)
    assert [row["round"] for row in history] == [1, 2]
    assert (await client.request(Command.ROUND_STATUS))["state"] == "paused"
