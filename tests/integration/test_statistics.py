"""Covers federated statistics in a real fleet: without a model, and under secure aggregation."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.waiting import PATIENCE, eventually
from sklearn.preprocessing import StandardScaler

from fleetfed import Fleet
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


async def all_ready(local: LocalFleet) -> None:
    async with asyncio.timeout(PATIENCE):
        while (await local.ask(Command.ROUND_STATUS))["devices_ready"] < len(local.devices):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.smoke
async def test_statistics_equal_those_of_the_pooled_data_before_a_model_exists(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    parts = [rng.normal(60 + n, 1 + n, (20 * n + 10, 700)).astype(np.float32) for n in range(5)]
    parts[0][3, 5] = np.nan
    labels = [rng.integers(0, n + 1, len(part)) for n, part in enumerate(parts)]
    rounds = {"mode": "secure", "quorum_fraction": 1.0}
    async with prepared(tmp_path, devices=6, tiers=2, rounds=rounds, policy={"exact_statistics": True}) as local:
        for name, x, y in zip(local.devices, [*parts, np.ones((9, 3))], [*labels, np.ones(9)], strict=True):
            np.savez(tmp_path / f"{name}.npz", x=np.asarray(x), y=np.asarray(y))
        data = {name: {"path": str(tmp_path / f"{name}.npz")} for name in local.devices}
        local.settings = replace(local.settings, data=data, device={})
        local.lay_out()
        config = local.directory.config(COORDINATOR_ID)
        config.write_text(re.sub(r"\[model\]\n.*\n", "", config.read_text()))
        await local.start_broker()
        await local.fleet.start_roles()
        await local.connect()
        await all_ready(local)
        fleet = Fleet(local.directory.operator, timeout=PATIENCE)
        found = await asyncio.to_thread(fleet.statistics)

        pooled = np.concatenate(parts).astype(np.float64)
        scaler = StandardScaler().fit(pooled)
        assert (found.devices, found.left_out, found.examples) == (5, 1, len(pooled))
        np.testing.assert_allclose(found.mean, scaler.mean_, rtol=0, atol=1e-9)
        np.testing.assert_allclose(found.variance, scaler.var_, rtol=1e-9)
        assert found.missing.tolist() == np.isnan(pooled).sum(axis=0).tolist()
        assert found.class_counts.tolist() == np.bincount(np.concatenate(labels)).tolist()
        edges = found.edges[-1]
        assert found.histogram[-1].tolist() == np.histogram(pooled[:, -1].clip(*edges[[0, -1]]), edges)[0].tolist()
        status = await local.ask(Command.ROUND_STATUS)
        assert status["state"] == "no_model"
        assert [row["mode"] for row in status["history"]] == ["secure"] * 3
        await eventually(lambda: "counted in the statistics" in json.dumps(local.directory.status("d-01")))
        with pytest.raises(RejectedError, match="not the latest"):
            fleet.request("data.result", round=1)

        await local.kill(COORDINATOR_ID)
        await local.start_again(COORDINATOR_ID)
        await all_ready(local)
        command = [
            sys.executable,
            "-P",
            "-m",
            "fleetfed.cli",
            "data",
            "describe",
            "--config",
            str(local.directory.operator),
        ]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=3 * PATIENCE)
        assert f"{len(pooled)} examples on 5 devices" in done.stdout, done.stderr


async def test_statistics_do_not_disturb_training(tmp_path: Path) -> None:
    pytest.importorskip("ai_edge_litert", reason="devices train in LiteRT")
    async with prepared(
        tmp_path, devices=2, cohort=2, policy={"exact_statistics": True}, rounds={"quorum_fraction": 1.0}
    ) as local:
        local.learn_digits()
        await local.start()
        await local.begin()
        await local.finished()
        found = await asyncio.to_thread(Fleet(local.directory.operator, timeout=PATIENCE).statistics, bins=0)
        assert (found.devices, found.mean.shape, found.histogram.shape) == (2, (1,), (1, 0))
        await local.begin()
        await local.held_by_all(3)
