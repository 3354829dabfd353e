"""Covers Flower's `ClientApp` in simulations and on devices."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.documents import ROOT
from fleetfed_testing.local_fleet import prepared
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

import fleetfed
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.flower import FlowerTrainer
from fleetfed.device.training.trainer import TrainingTask
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import Eligibility
from tests.pytorch import flower_sklearn_app, flower_torch_app
from tests.pytorch.flower_client import Regression
from tests.pytorch.nets import cnn, digits, predict

pytestmark = pytest.mark.torch

COUNT = {"num-examples": 100}


def start(classes: int = 0) -> fleetfed.Run:
    return fleetfed.from_flower(ArrayRecord({"w": Array(np.ones(3)), "b": Array(np.ones(2))}), classes=classes)


def reply(message: Any, metrics: Any = COUNT, **records: Any) -> Any:
    return Message(RecordDict({"metrics": MetricRecord(metrics), **records}), reply_to=message)


def step(message: Any, context: Any) -> Any:
    """Add 0.1 to each weight, and reply in another order."""
    arrays = {key: Array(each.numpy() + 0.1) for key, each in reversed(list(message.content["arrays"].items()))}
    return reply(message, arrays=ArrayRecord(arrays))


def app_of(train: Any = step, evaluate: Any = None, mods: Any = None) -> Any:
    app = ClientApp(mods=mods)
    if train:
        app.train()(train)
    if evaluate:
        app.evaluate()(evaluate)
    return app


def test_record_keeps_its_names_order_and_dtypes_and_names_identify_the_statistics() -> None:
    given = flower_torch_app.initial_arrays()
    run = fleetfed.from_flower(given)
    found = run.to_array_record()
    assert list(found) == list(given)
    for key, each in given.items():
        np.testing.assert_array_equal(found[key].numpy(), each.numpy(), strict=True)
    assert {run.card.tensors[at].name for at in run.card.statistics} == {"1.running_mean", "1.running_var"}


@pytest.mark.parametrize("module", [flower_sklearn_app, flower_torch_app], ids=["scikit-learn", "PyTorch"])
async def test_app_learns_on_devices_and_nearly_the_same_in_a_simulation(
    module: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    initial = fleetfed.from_flower(module.initial_arrays(), classes=10)
    async with prepared(tmp_path / "fleet", devices=2, cohort=2, rounds={"weight_cap": 1000}) as local:
        names = list(local.devices)
        local.settings = dataclasses.replace(
            local.settings,
            model=initial.save(tmp_path / "app.safetensors"),
            validation=None,
            data={name: {"seed": seed} for seed, name in enumerate(names, 1)},
            tables={"autostart": False},
            device={"trainer": f"{module.__name__}:trainer", "run": {"seed": 1}},
        )
        await local.start()
        await local.until(lambda status: True)
        run = await asyncio.to_thread(fleetfed.Fleet(local.directory.operator).fit, 5, progress=False)
    assert run.history[0]["holdout_accuracy"] < 0.3
    assert run.history[-1]["holdout_accuracy"] > 0.8
    trainer = FlowerTrainer(module.app, getattr(module, "CONFIG", None), run_config=module.RUN_CONFIG)
    simulated = fleetfed.simulate(initial, dict.fromkeys(names, trainer), 5, progress=False)
    for found, wanted in zip(simulated.to_flower(), run.to_flower(), strict=True):
        assert np.linalg.norm(found - wanted) <= 0.1 * np.linalg.norm(wanted)


def test_trained_record_loads_into_the_module() -> None:
    trainer = FlowerTrainer(flower_torch_app.app, flower_torch_app.CONFIG, run_config=flower_torch_app.RUN_CONFIG)
    initial = fleetfed.from_flower(flower_torch_app.initial_arrays(), classes=10)
    run = fleetfed.simulate(initial, [trainer] * 5, 8, progress=False)
    net, (x, y) = cnn(0), digits()
    net.load_state_dict(run.to_array_record().to_torch_state_dict())
    assert np.mean(predict(net, x[:500]).argmax(1) == y[:500]) > 0.85


def test_mods_run_and_each_device_has_its_own_context() -> None:
    seen = []

    def count(message: Any, context: Any, call_next: Any) -> Any:
        calls = context.state.setdefault("calls", MetricRecord({"count": 0}))
        calls["count"] += 1
        seen.append((context.node_config["partition-id"], message.content["config"]["server-round"], calls["count"]))
        return call_next(message, context)

    run = fleetfed.simulate(start(), [app_of(mods=[count])] * 2, 2, progress=False)
    assert sorted(seen) == [(0, 1, 1), (0, 2, 2), (1, 1, 1), (1, 2, 2)]
    assert np.concatenate(run.to_flower()) == pytest.approx(1.2, abs=0.05)


def test_state_outlives_a_devices_process_but_not_a_new_model_or_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = []

    def train(message: Any, context: Any) -> Any:
        found.append(dict(context.state))
        context.state.update(records)
        return step(message, context)

    def train_in_new_trainer(number: int, since: int) -> Any:
        make_trainer(config).train(dataclasses.replace(task, round=number, since=since))
        return found[-1]

    records = {
        "head": ArrayRecord([np.arange(3)]),
        "losses": MetricRecord({"all": [0.5, 0.25]}),
        "notes": ConfigRecord({"raw": b"\xff", "text": "a"}),
    }
    monkeypatch.setitem(sys.modules, "stateful", SimpleNamespace(app=app_of(train)))
    config = DeviceConfig(identity=tmp_path, state=tmp_path, broker=DeviceEndpoint(host="none"), trainer="stateful:app")
    unused: Any = None
    task = TrainingTask(
        training=unused,
        eligibility=Eligibility(),
        card=start().card,
        model=start().save(tmp_path / "model.safetensors"),
        rng=unused,
        cancelled=lambda: False,
    )
    assert not train_in_new_trainer(0, since=1)
    assert not train_in_new_trainer(1, since=1)
    assert train_in_new_trainer(2, since=1) == records
    assert not train_in_new_trainer(3, since=3)
    (tmp_path / "flower-state.bin").write_bytes(b"\x81\xa1a")
    assert not train_in_new_trainer(4, since=3)


def test_error_reply_declines_the_training_but_not_if_it_answers_an_evaluation(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail(message: Any, context: Any) -> Any:
        return Message(Error(1, "the sensor is off"), reply_to=message)

    run = fleetfed.simulate(start(), [app_of(), app_of(step, fail), app_of(fail)], 1, minimum_cohort=2, progress=False)
    assert run.history[-1]["missing"] == {"training_failed": 1}
    assert "training replied with an error: the sensor is off" in caplog.text


def test_app_with_a_client_fn_produces_the_same_model_as_its_clients() -> None:
    app = ClientApp(client_fn=lambda context: Regression(context.node_config["partition-id"] + 1).to_client())
    initial, config = fleetfed.from_flower(Regression(1)), {"rate": 0.3}
    run = fleetfed.simulate(initial, [FlowerTrainer(app, config)] * 2, 3, progress=False)
    plain = fleetfed.simulate(initial, [FlowerTrainer(Regression(seed), config) for seed in (1, 2)], 3, progress=False)
    assert run.sha256 == plain.sha256 != initial.sha256
    assert run.history[-1]["holdout_loss"] == plain.history[-1]["holdout_loss"]


def test_client_fn_gets_named_arrays_as_a_list_and_needs_no_evaluate() -> None:
    class OnlyFits(NumPyClient):  # type: ignore[misc]
        def fit(self, parameters: Any, config: Any) -> Any:
            return [parameters[0] + 0.1, parameters[1]], 100, {}

    run = fleetfed.simulate(start(), [ClientApp(lambda context: OnlyFits().to_client())] * 2, 1, progress=False)
    assert run.to_array_record()["w"].numpy() == pytest.approx(1.1, abs=0.03)


def test_evaluation_with_only_an_accuracy_reports_the_error_rate_as_its_loss() -> None:
    app = app_of(step, lambda message, _: reply(message, COUNT | {"top5_accuracy": 1.0, "accuracy": 0.75}))
    (row,) = fleetfed.simulate(start(classes=2), [app] * 2, 1, progress=False).history
    assert (row["holdout_accuracy"], row["holdout_loss"]) == pytest.approx((0.75, 0.25), abs=0.01)


@pytest.mark.parametrize(
    ("train", "evaluate", "text"),
    [
        (None, None, "Register a function with @app.train"),
        (lambda message, _: None, None, "must return a Message, got NoneType"),
        (lambda message, _: message.content["config"]["lr"], None, "KeyError: 'lr'. If that is a setting"),
        (lambda message, _: reply(message), None, "one ArrayRecord, got 0"),
        (lambda message, _: reply(message, {}), None, "`num-examples`, got None"),
        (lambda message, _: reply(message, {"num-examples": np.nan}), None, "`num-examples`, got nan"),
        (lambda message, _: reply(message, a=ArrayRecord({"w": Array(np.ones(3))})), None, "b is missing"),
        (lambda message, _: reply(message, a=ArrayRecord([np.ones(3)] * 2)), None, r"b has shape \(3,\)"),
        (step, lambda message, _: reply(message), "has no loss"),
    ],
)
def test_invalid_app_raises_a_remedy(train: Any, evaluate: Any, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        fleetfed.simulate(start(), [app_of(train, evaluate)] * 2, 1, progress=False)
