"""Covers fleets of real processes that train several models."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing import random_kills
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.random_kills import PRIVATE, SMALL_COHORT
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.device.storage.ledger import Ledger
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared import toml_text
from fleetfed.shared.audit.log import CATCH_UP_EVENT, LOG_FILE_NAME, read_log
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.privacy.cost import add_costs, spent_epsilon
from fleetfed.shared.system.files import DISK
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow

_REPEATABLE_NOISE = """
import hashlib, sys
if "fleetfed.device" in sys.orig_argv:
    from fleetfed.device.modes import private
    add = private.add_device_noise
    private.add_device_noise = lambda values, *rest: add(values, *rest[:-1], hashlib.sha256(values.tobytes()).digest())
"""
"""A ``sitecustomize`` module. No setting seeds the noise, because whoever knew the seed could remove it."""


async def command(*arguments: object, module: str = "fleetfed.cli", code: int = 0) -> str:
    """Run a command line, check its exit code, and return its output."""
    line = (sys.executable, "-P", "-m", module, *map(str, arguments))
    done = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    return done.stderr if code else done.stdout


async def operate(fleet: LocalFleet, *arguments: object, code: int = 0) -> str:
    return await command(*arguments, "--config", fleet.directory.operator, "--timeout", PATIENCE, code=code)


def append(fleet: LocalFleet, device: str, table: dict[str, Any]) -> None:
    with fleet.directory.config(device).open("a") as file:
        file.write(f"\n{toml_text.dumps(table)}")


@pytest.mark.smoke
async def test_an_operator_adds_trains_and_removes_a_task(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=3, cohort=2, tiers=2, rounds=SMALL_COHORT | {"start_when": 2}) as fleet:
        both, also, one = fleet.devices
        await fleet.start(without=fleet.devices)
        for device in (both, also):
            append(fleet, device, {"tasks": {"camera": {"trainer": "fleetfed_testing.trainers:one_hot"}}})
        for device in fleet.devices:
            await fleet.start_again(device)
        camera = fleet.view_of("camera")
        await eventually(lambda: "no task camera" in camera.directory.status(both).get("not_ready_reason", ""))
        assert "Its tasks are: default" in await operate(fleet, "round", "status", "--task", "camera", code=5)

        # A round that is open meanwhile is not lost.
        fleet.hold(one)
        await fleet.begin(1, start_when=3, quorum_minimum=3)
        await fleet.answered(2)
        await operate(fleet, "task", "add", "camera", "--model", fleet.model)
        await camera.connect()
        await operate(fleet, "round", "start", "--task", "camera", "--rounds", 2)
        assert [(await camera.finished(number))["contributors"] for number in (1, 2)] == [2, 2]
        fleet.release(one)
        assert (await fleet.finished(1))["contributors"] == 3

        rows = json.loads(await operate(fleet, "task", "list", "--json"))["tasks"]
        assert [(row["name"], row["version"], row["devices"]) for row in rows] == [("default", 2, 3), ("camera", 3, 2)]
        await operate(
            fleet, "model", "export", "--task", "camera", "--latest", "--trainable", "--out", tmp_path / "camera.tflite"
        )
        await eventually(lambda: camera.directory.status(both)["model_version"] == 3)
        await operate(fleet, "dashboard", "--task", "camera", "--save", tmp_path / "camera.html")
        assert '"task": "camera", "tasks": [{"devices": 3, "name": "default"' in (tmp_path / "camera.html").read_text()
        shown = await command("status", "--config", fleet.directory.config(both), module="fleetfed.device")
        assert "[default]" in shown
        assert "[camera]" in shown
        assert not (fleet.directory.role(one) / "state" / "tasks").exists()
        for name in (COORDINATOR_ID, *(each.id for each in fleet.tree.gateways), both):
            assert not fleet.directory.status(name)["rejected"], name
            assert not camera.directory.status(name)["rejected"], name

        await operate(fleet, "task", "remove", "camera")
        await eventually(lambda: all("tasks" not in fleet.directory.status(each.id) for each in fleet.tree.gateways))
        with pytest.raises(RejectedError, match="no task camera"):
            await camera.ask(Command.ROUND_STATUS)
        await fleet.begin(1, start_when=3)
        assert (await fleet.finished(2))["contributors"] == 3


async def test_task_add_can_be_repeated_and_never_replaces_a_model(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=1) as fleet:
        await fleet.start(without=fleet.devices)
        add, corrupt = ("task", "add", "camera"), tmp_path / "corrupt.tflite"
        corrupt.write_bytes(b"not a model")
        await operate(fleet, *add, "--model", corrupt, code=2)
        assert "camera" not in await operate(fleet, "task", "list")
        assert "Next: fleetfed model publish" in await operate(fleet, *add)
        assert "Next: fleetfed round start" in await operate(fleet, *add, "--model", fleet.model)
        assert "already exists" in await operate(fleet, *add, "--model", fleet.model, code=5)

        await operate(fleet, "task", "remove", "camera")
        assert "still has its version 1" in await operate(fleet, *add, "--model", fleet.model, code=5)
        assert "camera" not in await operate(fleet, "task", "list")
        await operate(fleet, *add)
        assert json.loads(await operate(fleet, "round", "status", "--task", "camera", "--json"))["version"] == 1
        assert "cannot be removed" in await operate(fleet, "task", "remove", "default", code=5)


async def test_tasks_share_quarantine_revocations_and_the_audit_log(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=4, cohort=2) as fleet:
        camera = fleet.add_task("camera", start_when=2)
        quarantined, revoked, *others = fleet.devices
        await fleet.start()
        await camera.begin(1, start_when=4)
        assert (await camera.finished(1))["contributors"] == 4
        await camera.ask(Command.FLEET_QUARANTINE, id=quarantined)
        await command("revoke", revoked, "--keys", fleet.directory.keys, "--config", fleet.directory.operator)
        for task, number in ((fleet, 1), (camera, 2)):
            await task.begin(1, start_when=2)
            await task.finished(number)
            assert (await task.ask(Command.ROUND_CONTRIBUTORS, round=number))["devices"] == others
        told = await operate(fleet, "fleet", "withdraw", others[0])
        assert f"[camera] Deleted the record of {others[0]}. Rounds with its updates: 2." in told
        assert "`fleetfed model rollback 1 --task camera`" in told
        state = fleet.directory.role(COORDINATOR_ID) / "state"
        entries = [(each.what, each.about.get("task")) for each in read_log(state / LOG_FILE_NAME).entries]
        assert {("fleet.quarantine", "camera"), ("round.start", None), ("round.start", "camera")} <= {*entries}
        assert not (state / "tasks" / "camera" / LOG_FILE_NAME).exists()


async def test_a_backup_holds_every_task(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=2, cohort=2) as fleet:
        camera = fleet.add_task("camera")
        config, file = ("--config", fleet.directory.config(COORDINATOR_ID)), tmp_path / "fleet.tar"
        await fleet.start()
        await camera.begin(1)
        await camera.finished(1)
        await command("coordinator", "backup", file, *config)
        await camera.begin(2)
        await camera.finished(3)
        latest = await camera.held_by_all(4)
        await fleet.kill(COORDINATOR_ID)
        state = fleet.directory.role(COORDINATOR_ID) / "state"
        state.rename(state.with_name("lost"))
        await command("coordinator", "restore", file, *config)
        caught = json.loads(await command("coordinator", "catch-up", "--task", "camera", "--json", *config))
        assert (caught["version"], caught["round"]) == (5, 3)
        assert camera.directory.status(COORDINATOR_ID)["model_sha256"] == latest
        catch_ups = [entry for entry in read_log(state / LOG_FILE_NAME).entries if entry.what == CATCH_UP_EVENT]
        assert "camera" in [entry.about.get("task") for entry in catch_ups]


async def train(path: Path, tasks: dict[str, dict[str, Any]]) -> dict[str, str]:
    """Train the digits model for three rounds in each task, all at once; return the SHA-256 of each result."""
    everybody = {
        **SMALL_COHORT,
        "quorum_minimum": 3,
        "quorum_fraction": 1.0,
        "training": {"seconds": 0},
    }
    async with prepared(path, devices=3, cohort=2, rounds=everybody) as fleet:
        fleet.learn_digits()
        views, data = {name: fleet.add_task(name, **rounds) for name, rounds in tasks.items()}, fleet.settings.data
        # The devices join only the named tasks.
        fleet.settings = replace(fleet.settings, data={name: {} for name in data}, device={"run": {"seed": 7}})
        await fleet.start(without=fleet.devices)
        for device in fleet.devices:
            append(fleet, device, {"tasks": {name: {"data": data[device]} for name in tasks}})
            await fleet.start_again(device)
        for view in views.values():
            await view.begin(3)
        for view in views.values():
            await view.finished(3)
        return {name: await view.held_by_all(4) for name, view in views.items()}


async def test_concurrent_tasks_produce_the_same_models_as_when_run_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(_REPEATABLE_NOISE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    tasks: dict[str, dict[str, Any]] = {"masked": {}, "private": {"privacy": PRIVATE | {"clip": 0.01}}}
    together = await train(tmp_path / "together", tasks)
    assert together["masked"] != together["private"]
    for name, rounds in tasks.items():
        assert await train(tmp_path / name, {name: rounds}) == {name: together[name]}


async def test_the_epsilon_of_a_device_is_the_composition_of_its_tasks(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=2, cohort=2, rounds=SMALL_COHORT | {"privacy": PRIVATE}) as fleet:
        camera, device = fleet.add_task("camera"), fleet.devices[0]
        await fleet.start()
        for task, rounds in ((fleet, 1), (camera, 2)):
            await task.begin(rounds)
            await task.finished(rounds)
        ledger = Ledger(fleet.directory.role(device) / "state" / "ledger", disk=DISK)
        accounts = [ledger.spending("demo", name) for name in ("", "camera")]
        assert [each.participations for each in accounts] == [1, 2]
        total = spent_epsilon(add_costs(*(each.cost for each in accounts)), 1e-6)
        assert total > spent_epsilon(accounts[1].cost, 1e-6)
        await eventually(lambda: camera.directory.status(device)["privacy"].get("epsilon") == total)


async def test_random_kills_lose_no_result_in_either_task(tmp_path: Path) -> None:
    report = await random_kills.run(tmp_path, seconds=30, devices=4, gateways=1, cohort=2, pause=6.0, two_tasks=True)
    assert not report.wrong
    assert all(report.by_task.values())


async def test_a_task_whose_storage_fails_is_not_added(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=1) as fleet:
        await fleet.start(without=fleet.devices)
        await fleet.ask(Command.ROUND_STATUS)
        database = fleet.directory.role(COORDINATOR_ID) / "state" / "tasks" / "camera" / "coordinator.db"
        database.mkdir(parents=True)
        with pytest.raises(RejectedError, match="storage cannot be opened"):
            await fleet.ask(Command.TASK_ADD, name="camera")
        assert len((await fleet.ask(Command.TASK_LIST))["tasks"]) == 1


async def test_run_once_answers_every_task_and_stores_trust_metadata_once(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=1, plain=True) as fleet:
        camera, (device,) = fleet.add_task("camera"), fleet.devices
        run_once = partial(
            command, "run", "--once", "--config", fleet.directory.config(device), module="fleetfed.device"
        )
        await fleet.start(without=fleet.devices)
        await run_once()
        for task in (fleet, camera):
            await task.begin(1)
            await task.until(lambda status: status.state == "collecting")
        while not all(task.statuses[-1].history for task in (fleet, camera)):
            await run_once()
        assert [(await task.finished(1))["contributors"] for task in (fleet, camera)] == [1, 1]
        state = fleet.directory.role(device) / "state"
        assert [*state.rglob("trust.bin")] == [state / "trust.bin"]
