"""Covers evaluation rounds, drift and costs in a fleet of processes: real data and a real model, in masked sums."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.monitored_fleet import digits
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cli.app import run
from fleetfed.sdk.local import layout
from fleetfed.shared import toml_text
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.messages import Command


async def command(fleet: LocalFleet, capsys: pytest.CaptureFixture[str], *words: str) -> list[str]:
    config, identity = fleet.directory.path / "watcher.toml", fleet.directory.keys / "identities" / layout.WATCHER_ID
    config.write_text(
        toml_text.dumps({"identity": str(identity), "broker": {"host": layout.LOOPBACK_HOST, "port": fleet.port}})
    )
    capsys.readouterr()
    assert await asyncio.to_thread(run, [*words, "--config", str(config)]) == 0
    return capsys.readouterr().out.splitlines()


@pytest.mark.slow
@pytest.mark.smoke
async def test_devices_evaluate_and_report_drift(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rounds = {
        "mode": "secure",
        "minimum_cohort": 2,
        "quorum_fraction": 1.0,
        "drift": {"rounds": 1, "interval": 0},
    }
    async with prepared(tmp_path, devices=2, cohort=2, policy={"exact_statistics": True}, rounds=rounds) as fleet:
        digits(fleet)
        source = DataConfig(path=tmp_path / "data.npz")
        whole = dataset.load(DataConfig(path=fleet.settings.validation), fleet.card)
        x, y = whole.batch(np.arange(len(whole)))
        np.savez(tmp_path / "data.npz", x=x, y=y)
        data = {name: {"path": str(source.path)} for name in fleet.devices}
        fleet.settings = replace(fleet.settings, device={"run": {"seed": 1}}, data=data)
        await fleet.start()
        await fleet.until(lambda _: True)
        await command(fleet, capsys, "release", "promote", "1")
        await fleet.begin(1, training={"epochs": 3})
        file = fleet.directory.role("d-01") / "state" / "models" / f"{await fleet.held_by_all(2)}.tflite"
        _, held = dataset.split(dataset.load(source, fleet.card), holdout=source.holdout, seed=source.seed)
        with Model(file, fleet.card) as model:
            accuracy = model.evaluate(*held.batch(np.arange(len(held)))).score_sum / len(held)

        scored, drift = await command(fleet, capsys, "round", "evaluate")
        assert scored.startswith(f"version 2 on 2 devices: accuracy {accuracy:.4f}")
        assert drift == "drift since release 2: labels 0.00, inputs 0.00"

        np.savez(tmp_path / "new.npz", x=1 - x[y == 3], y=y[y == 3])
        (tmp_path / "new.npz").replace(tmp_path / "data.npz")
        drift = (await command(fleet, capsys, "round", "evaluate"))[-1]
        assert "class 3 went from" in drift
        assert "input x[0] went from" in drift

        report = json.loads("".join(await command(fleet, capsys, "report", "--json")))
        assert [row["updates"] for row in report["rounds"]] == [2, 2, 2]
        assert all(row["server_processor_seconds"] for row in report["sites"])
        assert report["total"]["gain"] > 0.5
        assert "(coordinator)" in "".join(await command(fleet, capsys, "report"))
    # Only what followed the last update is not reported yet.
    for name, way in (("bytes_up", "sent"), ("bytes_down", "received")):
        counted = sum(fleet.directory.status(device)["wire"][way] for device in fleet.devices)
        assert 0.8 * counted < report["total"][name] <= counted


@pytest.mark.slow
async def test_new_examples_start_one_round(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=2, cohort=2) as fleet:
        (tmp_path / "data.csv").write_text("a,label\n" + "1,2\n" * 60)
        device = {**fleet.settings.device, "ready": {"new_examples": 50}}
        fleet.settings = replace(
            fleet.settings, device=device, data={name: {"path": str(tmp_path / "data.csv")} for name in fleet.devices}
        )
        await fleet.start()
        await fleet.begin(1)
        await fleet.finished(1)
        # A round that opens before the gateway has reported the rest would wait for new examples until its deadline.
        async with asyncio.timeout(PATIENCE):
            while (await fleet.ask(Command.ROUND_STATUS))["devices_ready"]:  # noqa: ASYNC110 - another process
                await asyncio.sleep(0.1)
        await fleet.begin(0)
        status = await fleet.until(lambda status: "few_new_examples" in status.waiting_for)
        assert status.version == 2
