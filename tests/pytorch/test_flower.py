"""Covers Flower's `NumPyClient` in simulations, on devices and in `docs/tutorials/from-flower.md`."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from fleetfed_testing.documents import ROOT, Reader, steps
from fleetfed_testing.local_fleet import prepared
from flwr.client import NumPyClient
from flwr.server.strategy.aggregate import aggregate
from torch.nn import functional

import fleetfed
from fleetfed.device.training.flower import FlowerTrainer
from fleetfed.shared.errors import ConfigError
from tests.pytorch.flower_client import Regression
from tests.pytorch.nets import cnn, digits

pytestmark = pytest.mark.torch


class Quickstart(NumPyClient):  # type: ignore[misc]
    """Exchanges a whole ``state_dict``, with batch statistics and their integer counter."""

    def __init__(self, net: Any, x: Any, y: Any) -> None:
        self.net, self.x, self.y = net, torch.tensor(x), torch.tensor(y).long()

    def get_parameters(self, config: Any) -> Any:
        return [each.numpy() for each in self.net.state_dict().values()]

    def set_parameters(self, parameters: Any) -> None:
        self.net.load_state_dict(dict(zip(self.net.state_dict(), map(torch.from_numpy, parameters), strict=True)))

    def fit(self, parameters: Any, config: Any) -> Any:
        self.set_parameters(parameters)
        optimizer = torch.optim.SGD(self.net.train().parameters(), 0.05)
        for x, y in zip(self.x.split(32), self.y.split(32), strict=True):
            optimizer.zero_grad()
            (loss := functional.cross_entropy(self.net(x), y)).backward()
            optimizer.step()
        return self.get_parameters({}), len(self.y), {"train_loss": loss.item()}

    def evaluate(self, parameters: Any, config: Any) -> Any:
        self.set_parameters(parameters)
        scores = self.net.eval()(self.x)
        accuracy = (scores.argmax(1) == self.y).float().mean().item()
        return functional.cross_entropy(scores, self.y).item(), len(self.y), {"accuracy": accuracy}


def test_clients_that_share_a_network_learn_what_flowers_fedavg_learns() -> None:
    torch.manual_seed(1)
    net = cnn(0)
    clients = [Quickstart(net, *part) for part in fleetfed.partition(*digits(), devices=5, by="iid").values()]
    start = fleetfed.from_flower(clients[0], classes=10)
    run = fleetfed.simulate(start, clients, 8, server="fedavg", cooldown=0, progress=False)
    expected = start.to_flower()
    for _ in range(8):
        results = (client.fit(expected, {}) for client in clients)
        expected = [*map(np.array, aggregate([([*map(np.array, arrays)], count) for arrays, count, _ in results]))]
    for found, wanted in zip(run.to_flower(), expected, strict=True):
        assert not found.ndim or np.linalg.norm(found - wanted) < 0.05 * np.linalg.norm(wanted)
    assert run.history[-1]["holdout_accuracy"] > 0.85


async def test_fleet_of_clients_and_simulation_produce_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    start = fleetfed.from_flower(Regression(1))
    async with prepared(tmp_path / "fleet", devices=3, cohort=3, rounds={"weight_cap": 1000}) as local:
        seeds = {name: seed for seed, name in enumerate(local.devices, 1)}
        local.settings = dataclasses.replace(
            local.settings,
            model=start.save(tmp_path / "linear.safetensors"),
            validation=None,
            data={name: {"seed": seed} for name, seed in seeds.items()},
            tables={"autostart": False},
            device={"trainer": "tests.pytorch.flower_client:trainer", "run": {"seed": 1}},
        )
        await local.start()
        await local.until(lambda status: True)
        run = await asyncio.to_thread(fleetfed.Fleet(local.directory.operator).fit, 6, progress=False)
        assert await local.held_by_all(7) == run.sha256
    assert run.history[-1]["holdout_loss"] < 0.1 * run.history[0]["holdout_loss"]
    clients = {name: FlowerTrainer(Regression(seed), {"rate": 0.3}) for name, seed in seeds.items()}
    state = local.directory.role("coordinator") / "state"
    assert fleetfed.simulate(start, clients, 6, replay=state, progress=False).sha256 == run.sha256


class OnlyFits(NumPyClient):  # type: ignore[misc]
    def fit(self, parameters: Any, config: Any) -> Any:
        return [parameters[0] + config.get("step", 0.1)], config.get("examples", 100), config


def test_config_function_gets_the_round_and_clients_without_a_result_decline() -> None:
    configs: list[Any] = [lambda number: {"step": number / 10}] * 2 + [{"examples": 0}, {"loss": np.nan}]
    clients = [FlowerTrainer(OnlyFits(), each) for each in configs]
    run = fleetfed.simulate(fleetfed.from_flower([np.ones(3)]), clients, 2, minimum_cohort=2, progress=False)
    assert run.to_flower()[0] == pytest.approx(1.3, abs=0.05)
    assert run.history[-1]["missing"] == {"too_few_examples": 1, "diverged": 1}


@pytest.mark.parametrize(
    ("initial", "client", "message"),
    [
        (OnlyFits(), OnlyFits(), "Pass them as a list"),
        (Regression(1), OnlyFits(), "returned 1 arrays, expected 2"),
        (Regression(1), Regression(1), "omit `classes`"),
    ],
)
def test_client_that_does_not_match_the_model_raises_a_remedy(initial: Any, client: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        fleetfed.simulate(fleetfed.from_flower(initial, classes=2), [client] * 2, 1, progress=False)


def test_the_tutorials_app_learns_and_passes_the_device_check(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        output = "".join(reader.follow(step) for step in steps(ROOT / "docs/tutorials/from-flower.md"))
    (accuracy,) = re.findall(r"test accuracy: ([\d.]+)", output)
    assert float(accuracy) > 0.85
