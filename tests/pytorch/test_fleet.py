"""Covers a PyTorch module in a fleet of real processes, with secure aggregation, sketches and patches."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from pathlib import Path

import numpy as np
import pytest
import torch
from fleetfed_testing.documents import ROOT
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.small_models import decision_for
from fleetfed_testing.waiting import wait_until

import fleetfed
from fleetfed.device import CurrentModel, Examples
from fleetfed.device.check import check_model
from fleetfed.device.config import DeviceConfig, DeviceEndpoint, PersonalConfig, ReleaseConfig
from fleetfed.device.serving.release import Releases
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.training.factory import make_trainer
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import Command
from tests.pytorch.nets import cnn, digits, predict, with_base

pytestmark = pytest.mark.torch
X, Y = digits()
ROUNDS = 8


async def test_pytorch_fleet_and_simulation_produce_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    torch.manual_seed(1)
    start, module = fleetfed.from_torch(cnn(), X, Y), "tests.pytorch.nets:cnn"
    np.savez(tmp_path / "validation.npz", x=X[1400:], y=Y[1400:])
    rounds = {"update_bytes": 2500, "weight_cap": 1000}
    async with prepared(tmp_path / "fleet", devices=3, cohort=3, rounds=rounds) as local:
        data = {name: {"path": str(tmp_path / name)} for name in local.devices}
        for name, part in fleetfed.partition(X[:1400], Y[:1400], devices=3, alpha=1.0).items():
            Examples(tmp_path / name).extend(*part)
        local.settings = dataclasses.replace(
            local.settings,
            model=start.save(tmp_path / "cnn.safetensors"),
            validation=tmp_path / "validation.npz",
            data=data,
            tables={"autostart": False, "torch_module": module},
            device={"torch_module": module, "run": {"seed": 1}},
        )
        await local.start()
        await local.until(lambda status: True)
        run = await asyncio.to_thread(fleetfed.Fleet(local.directory.operator).fit, ROUNDS, progress=False)
        assert await local.held_by_all(ROUNDS + 1) == run.sha256
        await asyncio.to_thread(wait_until, (local.directory.role("d-01") / "state/release/model.json").exists)
        application = CurrentModel(local.directory.role("d-01") / "state/release", module=cnn())
        await asyncio.to_thread(wait_until, lambda: application.predict(X[0]).size and application.version > 1)
    trained = cnn()
    trained.load_state_dict(run.state_dict())
    accuracy = np.mean(predict(trained, X[1400:]).argmax(axis=1) == Y[1400:])
    assert 0.85 < accuracy == pytest.approx(run.history[-1]["accuracy"])
    assert [row["contributors"] for row in run.history] == [3] * ROUNDS
    assert application.about["metric"]["examples"] > 10
    state = local.directory.role("coordinator") / "state"
    assert fleetfed.simulate(start, data, ROUNDS, replay=state, progress=False).sha256 == run.sha256


async def test_device_with_another_base_says_so_while_the_others_train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    torch.manual_seed(1)
    async with prepared(tmp_path / "fleet", devices=3, cohort=2, rounds={"start_when": 2}) as local:
        local.settings = dataclasses.replace(
            local.settings,
            model=fleetfed.from_torch(with_base(), X, Y).save(tmp_path / "head.safetensors"),
            validation=None,
            data={name: {"function": "tests.pytorch.nets:loader"} for name in local.devices},
            tables={"autostart": False},
            device={"torch_module": "base:module"},
        )
        for name, function in zip(local.devices, ("with_base", "with_base", "with_other_base"), strict=True):
            local.directory.role(name).mkdir(parents=True)
            (local.directory.role(name) / "base.py").write_text(f"from tests.pytorch.nets import {function} as module")
        await local.start()
        await local.until(lambda status: True)
        fleet = fleetfed.Fleet(local.directory.operator)
        run = await asyncio.to_thread(fleet.fit, 2, progress=False)
        await asyncio.to_thread(wait_until, lambda: "other_base" in str(fleet.request(Command.FLEET_DEVICES)))
        await asyncio.to_thread(wait_until, (local.directory.role("d-01") / "state/release/model.json").exists)
        assert not (local.directory.role("d-03") / "state/release/model.json").exists()
    assert [row["contributors"] for row in run.history] == [2, 2]
    assert run.state_dict().keys() == {"1.weight", "1.bias"}
    assert np.mean(predict(run.to_torch(with_base()), X).argmax(axis=1) == Y) > 0.8


def device(directory: Path, module: str) -> DeviceConfig:
    broker, data = DeviceEndpoint(host="none"), DataConfig(path=directory)
    return DeviceConfig(identity=directory, state=directory, broker=broker, data=data, torch_module=module)


def test_device_check_trains_one_step_or_reports_an_invalid_torch_module(tmp_path: Path) -> None:
    Examples(tmp_path).extend(X[:50], Y[:50])
    path = fleetfed.from_torch(cnn(), X, Y).save(tmp_path / "cnn.safetensors")
    assert "1 step on 32 examples" in "".join(check_model(device(tmp_path, "tests.pytorch.nets:cnn"), path))
    for module, message in (("", "Set `torch_module`"), ("tests.pytorch.nets:digits", "expected a torch.nn.Module")):
        with pytest.raises(ConfigError, match=message):
            list(check_model(device(tmp_path, module), path))


def autoencoder() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(64, 16), torch.nn.Linear(16, 64))


def test_an_autoencoder_gets_personal_layers_and_an_anomaly_threshold(tmp_path: Path) -> None:
    x = X.reshape(-1, 64)
    Examples(tmp_path).extend(x[:1000])
    run, trainer = fleetfed.from_torch(autoencoder(), x), make_trainer(device(tmp_path, f"{__name__}:autoencoder"))
    personal = PersonalConfig(tensors=("1.*",), batches=100, learning_rate=0.5)
    releases = Releases(ReleaseConfig(), tmp_path / "release", trainer, lambda _: None, personal=personal)
    held = HeldModel(version=1, sha256=bytes.fromhex(run.sha256), card=bytes(16))
    releases.release(held, run.card, run.save(tmp_path / "1.safetensors"), bool, decision=decision_for(held))
    current = CurrentModel(tmp_path / "release", module=autoencoder())
    assert "fleet" in current.about
    assert current.anomaly(x[1000:]).is_anomaly.mean() < 0.04
    assert current.anomaly(1 - x[1000:]).is_anomaly.all()


class WithCode(torch.nn.Linear):  # type: ignore[misc]
    """Returns a reconstruction and two more values."""

    def __init__(self) -> None:
        super().__init__(64, 66)

    def loss(self, outputs: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        return (outputs[:, :64] - x).square().mean() + outputs[:, 64:].square().mean()


def test_autoencoder_with_a_longer_output_is_released_without_an_anomaly_threshold(tmp_path: Path) -> None:
    x = X.reshape(-1, 64)
    Examples(tmp_path).extend(x)
    run, trainer = fleetfed.from_torch(WithCode(), x, x), make_trainer(device(tmp_path, f"{__name__}:WithCode"))
    releases = Releases(ReleaseConfig(), tmp_path / "release", trainer, lambda _: None)
    held = HeldModel(version=1, sha256=bytes.fromhex(run.sha256), card=bytes(16))
    releases.release(held, run.card, run.save(tmp_path / "1.safetensors"), bool, decision=decision_for(held))
    assert "anomaly" not in CurrentModel(tmp_path / "release", module=WithCode()).about
