"""Covers fleets of the previous release and today's code that train real models with the default settings.

To cover a new field, add a row to `FLEETS` or a function to `MODELS` that uses it. If it excludes older members, add
it to `FEATURES` in test_too_old.py.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.linear_models import class_examples, classifier
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.mixed_fleet import (
    GATEWAY,
    PATIENT,
    application_file,
    assert_all_was_understood,
    release_directory,
    released,
    restart,
    start,
)
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.device import CurrentModel
from fleetfed.sdk.data import datasets
from fleetfed.shared.wire.messages import Command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

OLD, NEW = "previous", "today"
ROUNDS = 12


@dataclass(frozen=True)
class Job:
    """A built model, the data of five devices, the options of `round start`, and an application's accuracy."""

    model: Path
    data: list[Path]
    options: tuple[object, ...]
    accuracy: Callable[[Path], float]
    """It takes a release directory."""
    least_accuracy: float


async def imported_int8(build, directory, options=("--examples", "samples", "--rehearse")):
    """README's deployed example. Its application gets half of the pictures right with the original file."""
    shutil.copytree(build.root / "examples" / "deployed", directory)

    def python(*arguments):
        command = (sys.executable, *map(str, arguments))
        return subprocess.run(command, cwd=directory, check=True, stdout=subprocess.PIPE, timeout=PATIENCE).stdout

    def accuracy(release):
        # The application runs only the original file's form: int8 pictures, without FleetFed.
        assert (release / "model.tflite").stat().st_size == (directory / "digits_int8.tflite").stat().st_size
        right, _, total, _ = python("app.py", release / "model.tflite", "test").split()
        return int(right) / int(total)

    await asyncio.to_thread(python, "make_data.py", 60)
    await build.run("model", "build", "digits_int8.tflite", *options, "--out", "built", cwd=directory)
    cameras = [directory / "cameras" / f"camera-{number}" for number in range(1, 6)]
    return Job(directory / "built" / "digits_int8.tflite", cameras, ("--epochs", 8), accuracy, 0.7)


async def untrained_cnn(build, directory):
    """The demo's model, with random weights."""
    await build.run("model", "build", "digits", "--out", directory)
    partition = datasets.load("digits", datasets.PartitionConfig(devices=5, per_device=128))
    files = [directory / f"{number}.npz" for number in range(5)]
    for examples, file in zip(partition.devices, files, strict=True):
        examples.save(file)

    def accuracy(release):
        test = partition.validation
        return np.mean(CurrentModel(release).predict(test.x).argmax(1) == test.y)

    return Job(directory / "digits.tflite", files, ("--epochs", 2), accuracy, 0.6)


async def default_int8(build, directory):
    """The same file without options, which rehearses blends."""
    return replace(await imported_int8(build, directory, ()), least_accuracy=0.6)


MODELS = {"int8": imported_int8, "default_int8": default_int8, "cnn": untrained_cnn}


@dataclass(frozen=True)
class Mix:
    """Which version runs where.

    Attributes:
        servers: of the broker, the coordinator and the operator's command.
        devices: of each device.
        gateway: of the gateway; empty for that of the servers.
        builder: the version that builds the model.
        model: a key of `MODELS`.
        rounds: changes to the default round settings, by the names that `simulate` takes.
    """

    servers: str
    devices: tuple[str, ...]
    builder: str
    gateway: str = ""
    model: str = "int8"
    rounds: dict = field(default_factory=dict)


BOTH = (OLD, NEW, OLD, NEW, OLD)
FLEETS = {
    "upgraded_with_old_model": Mix(servers=NEW, devices=(NEW,) * 5, builder=OLD),
    "old_devices": Mix(servers=NEW, devices=(OLD,) * 5, builder=NEW, model="default_int8"),
    "old_servers": Mix(servers=OLD, devices=(NEW,) * 5, builder=OLD),
    "one_cohort_and_old_model": Mix(servers=NEW, devices=BOTH, builder=OLD),
    "one_cohort_and_new_model": Mix(servers=OLD, devices=BOTH, builder=NEW),
    "one_cohort_and_old_model_with_blends": Mix(servers=NEW, devices=BOTH, builder=OLD, model="default_int8"),
    "upgraded_fleet_with_blends": Mix(servers=NEW, devices=(NEW,) * 5, builder=NEW, model="default_int8"),
    "cnn_and_old_gateway": Mix(servers=NEW, gateway=OLD, devices=BOTH, builder=NEW, model="cnn"),
    "cnn_and_new_gateway": Mix(servers=OLD, gateway=NEW, devices=BOTH, builder=OLD, model="cnn"),
}


@pytest.fixture(params=FLEETS.values(), ids=FLEETS)
def mix(request):
    return request.param


@pytest.fixture
async def job(mix, builds, tmp_path):
    return await MODELS[mix.model](builds[mix.builder], tmp_path / "job")


@pytest.fixture
async def fleet(mix, job, builds, tmp_path):
    """A started fleet without a validation set, so that the gate needs the devices' comparison."""
    async with prepared(tmp_path / "fleet", devices=5) as fleet:
        fleet.settings = replace(
            fleet.settings,
            model=job.model,
            data={name: {"path": str(path)} for name, path in zip(fleet.devices, job.data, strict=True)},
            rounds=PATIENT | {"start_when": 5} | mix.rounds,
            tables={"autostart": False},
            device={},
        )
        members = dict(zip(fleet.devices, mix.devices, strict=True)) | {GATEWAY: mix.gateway or mix.servers}
        await start(fleet, builds[mix.servers], {name: builds[version] for name, version in members.items()})
        yield fleet


async def test_mixed_fleet_trains_releases_and_rolls_back(mix, job, fleet, builds):
    operator = builds[mix.servers]
    first = await fleet.held_by_all(1)
    await operator.operate(fleet, "round", "start", "--rounds", ROUNDS, *job.options)
    last_round = (await fleet.until(lambda status: status.state == "finished")).round
    assert await fleet.held_by_all(ROUNDS + 1) != first
    rounds = (await fleet.ask(Command.ROUND_LIST))["rounds"][-ROUNDS:]
    assert [(row["outcome"], row["mode"], row["contributors"]) for row in rounds] == [
        ("committed", "secure", 5)
    ] * ROUNDS

    latest, earlier, *_ = (await fleet.ask(Command.RELEASE_LIST))["releases"]
    assert (latest["comparison"]["held_out"], latest["comparison"]["release_version"]) == (True, earlier["version"])
    assert ("original" in latest["comparison"]) == (mix.model != "cnn")
    newer = await application_file(fleet, latest["version"])
    assert job.accuracy(release_directory(fleet, "d-01")) > job.least_accuracy

    await operator.operate(fleet, "release", "rollback")
    assert await application_file(fleet, earlier["version"]) != newer
    wanted = (await operator.operate(fleet, "model", "show", earlier["version"]))["sha256"]
    about = released(fleet, "d-01")
    assert about.get("trainable_sha256", about["sha256"]) == wanted

    restored = (await operator.operate(fleet, "model", "rollback", earlier["version"]))["version"]
    assert await fleet.held_by_all(restored) == wanted
    await operator.operate(fleet, "round", "start", "--rounds", 1, *job.options)
    assert (await fleet.finished(last_round + 1))["contributors"] == 5
    await fleet.held_by_all(restored + 1)
    assert_all_was_understood(fleet)


@pytest.mark.parametrize(("servers", "gateway"), [(NEW, NEW), (NEW, OLD), (OLD, NEW)])
async def test_device_that_refuses_a_large_model_is_shown_with_that_reason(builds, tmp_path, servers, gateway):
    model = classifier()
    data = model.data + bytes(1 << 20)
    (tmp_path / "large.tflite").write_bytes(data)
    card = replace(model.card, file_bytes=len(data), graph=model.card.table.graph_hash(data))
    (tmp_path / "large.card").write_bytes(card.encode())
    x, y = class_examples()
    np.savez(tmp_path / "data.npz", x=x, y=y)
    async with prepared(tmp_path / "fleet", devices=2, cohort=2) as fleet:
        fleet.settings = replace(
            fleet.settings,
            model=tmp_path / "large.tflite",
            data={name: {"path": str(tmp_path / "data.npz")} for name in fleet.devices},
            rounds=PATIENT | {"start_when": 2, "minimum_cohort": 2},
            tables={"autostart": False},
            device={"run": {"max_model_mib": 1}},
        )
        await start(fleet, builds[servers], dict.fromkeys(fleet.devices, builds[NEW]) | {GATEWAY: builds[gateway]})
        async with asyncio.timeout(PATIENCE):
            while str(await fleet.ask(Command.FLEET_DEVICES)).count("not ready: model_too_large") < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        await fleet.begin(1)
        await fleet.until(lambda status: "not ready: model_too_large (2)" in status.waiting_for)


async def test_upgraded_device_reports_its_mistake_to_old_servers_and_the_others_train(builds, tmp_path):
    model = classifier()
    (tmp_path / "linear.tflite").write_bytes(model.data)
    # The old coordinator marks no release as a judge.
    (tmp_path / "linear.card").write_bytes(replace(model.card, arrived_trained=True).encode())
    x, y = class_examples()
    np.savez(tmp_path / "good.npz", x=x, y=y)
    np.savez(tmp_path / "bad.npz", x=x, y=(y + 1) % 5)
    async with prepared(tmp_path / "fleet", devices=3, cohort=2) as fleet:
        files = dict.fromkeys(fleet.devices, "good.npz") | {"d-01": "bad.npz"}
        fleet.settings = replace(
            fleet.settings,
            model=tmp_path / "linear.tflite",
            data={name: {"path": str(tmp_path / file)} for name, file in files.items()},
            rounds=PATIENT | {"start_when": 2, "minimum_cohort": 3},
            tables={"autostart": False},
            device={},
        )
        await start(fleet, builds[OLD])
        await application_file(fleet, 1)
        await restart(fleet, builds[NEW], "d-01")
        await eventually(lambda: "every label is lowered by one" in fleet.directory.status("d-01")["not_ready"])
        await fleet.until(lambda status: any(site.reasons for site in status.below_cohort))
        assert (await fleet.ask(Command.ROUND_STATUS))["devices_not_ready"] == {"data_wrong_labels": 1}
        await builds[OLD].operate(fleet, "round", "start", "--rounds", 1, "--minimum-cohort", 2)
        assert (await fleet.finished(1))["contributors"] == 2
        assert_all_was_understood(fleet)


async def test_allowed_low_score_reaches_a_stopped_device_through_an_old_gateway_for_one_run(builds, tmp_path):
    model = classifier()
    (tmp_path / "linear.tflite").write_bytes(model.data)
    (tmp_path / "linear.card").write_bytes(model.card.encode())
    x, y = class_examples()
    np.savez(tmp_path / "good.npz", x=x, y=y)
    np.savez(tmp_path / "shifted.npz", x=x, y=(y + 1) % 5)
    async with prepared(tmp_path / "fleet", devices=2, cohort=2) as fleet:
        files = {"d-01": "shifted.npz", "d-02": "good.npz"}
        fleet.settings = replace(
            fleet.settings,
            model=tmp_path / "linear.tflite",
            data={name: {"path": str(tmp_path / file)} for name, file in files.items()},
            rounds=PATIENT | {"start_when": 2, "minimum_cohort": 2},
            tables={"autostart": False},
            device={},
        )
        await start(fleet, builds[NEW], {"d-02": builds[OLD], GATEWAY: builds[OLD]})
        await application_file(fleet, 1)
        await restart(fleet, builds[NEW], "d-01")
        await fleet.until(lambda status: any(site.reasons for site in status.below_cohort))
        await builds[NEW].operate(fleet, "round", "start", "--rounds", 1, "--allow-low-score")
        assert (await fleet.finished(1))["contributors"] == 2
        await builds[OLD].operate(fleet, "round", "start", "--rounds", 1)
        await eventually(lambda: "--allow-low-score" in fleet.directory.status("d-01")["not_ready"])
        assert_all_was_understood(fleet)
