"""Covers a fleet of processes under the default policy: normal work needs no owners, and attacks fail."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.command_line import run_module
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.models import zoo
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.model.table import write_weights
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[LocalFleet]:
    """Five devices that learn digits. Of the coordinator's defaults, only the time limits differ."""
    async with prepared(tmp_path / "fleet", devices=5) as made:
        made.learn_digits()
        rounds = {"start_when": 5, "deadline": PATIENCE, "expires": 2 * PATIENCE}
        made.settings = replace(made.settings, rounds=rounds, tables={"autostart": False})
        await made.start()
        await made.held_by_all(1)
        yield made


async def sign(fleet: LocalFleet, *words: object, code: int = 0) -> str:
    return await run_module(
        "cli", "keys", "policy", *words, "--keys", fleet.directory.keys, "-c", fleet.directory.operator, code=code
    )


async def test_default_policy_prevents_an_operator_from_isolating_one_update(fleet: LocalFleet) -> None:
    for settings, named in (
        ({"mode": "plain"}, "modes=plain,secure"),
        ({"minimum_cohort": 2}, "minimum_cohort=2"),
        ({"training": {"keep_state": True}}, "same_work=false"),
        ({"training_for": [{"labels": {"a": "b"}, "learning_rate": 1e-9}]}, "same_work=false"),
        ({"minimum_examples": 50}, "minimum_examples=50"),
        ({"training": {"class_weight": {"3": 1e6}}}, "same_work=false"),
        ({"metrics": ["recall"]}, "exact_statistics=true"),
        ({"drift": {}}, "exact_statistics=true"),
    ):
        with pytest.raises(RejectedError, match=f"allows it with {named}, but then"):
            await fleet.begin(**settings)
    for name in fleet.devices[1:]:
        await fleet.ask(Command.FLEET_QUARANTINE, id=name)
    await fleet.begin(start_when=1, deadline=2.0, expires=4.0)
    await fleet.until(lambda status: "a cohort of 5" in status.waiting_for)
    assert (await fleet.ask(Command.ROUND_STATUS))["version"] == 1


async def test_distant_rollback_and_large_step_need_no_policy_change(fleet: LocalFleet, tmp_path: Path) -> None:
    first, file, bound = await fleet.weights(), tmp_path / "moved.tflite", Policy().largest_step
    file.with_suffix(".card").write_bytes(fleet.card.encode())
    for version in (2, 3):
        data = bytearray(fleet.model.read_bytes())
        write_weights(data, fleet.card.table, first + np.float32(0.9 * bound * (version - 1)))
        file.write_bytes(data)
        await fleet.publish(file)
        await fleet.held_by_all(version)
    assert (await fleet.ask(Command.MODEL_ROLLBACK, version=1))["version"] == 5
    assert np.array_equal(await fleet.weights(5), first)

    # The first step of Adam moves each weight by about the learning rate.
    await fleet.begin(training={"optimizer": "adam", "learning_rate": 1.0})
    row = await fleet.finished()
    assert (row["mode"], row["contributors"]) == ("secure", 5)
    assert bound / 2 < np.sqrt(np.mean((await fleet.weights(6) - first) ** 2)) <= bound
    status = await fleet.ask(Command.ROUND_STATUS)
    assert status["policy_gaps"] == []
    assert any("largest_step" in warning for warning in status["warnings"])


async def test_applications_follow_a_promoted_rollback_to_a_worse_model(fleet: LocalFleet) -> None:
    def released() -> set[int]:
        return {fleet.directory.status(name)["release"]["version"] for name in fleet.devices}

    await fleet.begin(10, training={"optimizer": "adam", "learning_rate": 0.005, "epochs": 10})
    await fleet.finished(10)
    await fleet.ask(Command.RELEASE_PROMOTE, version=11)
    await eventually(lambda: released() == {11})
    version = (await fleet.ask(Command.MODEL_ROLLBACK, version=1))["version"]
    await fleet.ask(Command.RELEASE_PROMOTE, version=version)
    await eventually(lambda: released() == {version})


async def test_the_owners_allow_a_new_architecture_with_one_command(fleet: LocalFleet, tmp_path: Path) -> None:
    other, file = zoo.load("wrist"), tmp_path / "wrist.tflite"
    file.write_bytes(other.data)
    file.with_suffix(".card").write_bytes(other.card.encode())
    with pytest.raises(RejectedError, match="keys policy allow-model"):
        await fleet.publish(file)

    away = (fleet.directory.keys / "trust" / "offline").rename(tmp_path / "away")
    assert "1 more of these keys to sign: targets-2, targets-3" in await sign(
        fleet, "allow-model", file, "--key", away / "targets-1.key", code=1
    )
    signed = json.loads(await sign(fleet, "allow-model", file, "--key", away / "targets-3.key", "--json"))
    assert (signed["published"], signed["policy"]) == (True, 2)
    await fleet.publish(file)
    await fleet.held_by_all(2)


async def test_weakened_policy_warning_appears_in_operator_and_device_status(fleet: LocalFleet) -> None:
    await sign(fleet, "set", "modes=plain,secure")
    await fleet.begin()
    await fleet.finished()
    await fleet.held_by_all(2)
    warning = "the policy allows plain rounds; to forbid this, run `fleetfed keys policy set modes=secure`"
    assert warning in await run_module("cli", "round", "status", "-c", fleet.directory.operator)
    assert warning in await run_module("device", "status", "--config", fleet.directory.config(fleet.devices[0]))
    assert fleet._client is not None
    assert warning in (await Feed(fleet._client).look()).warnings


async def test_a_device_that_joins_after_a_new_architecture_gets_the_release(fleet: LocalFleet, tmp_path: Path) -> None:
    late, other = fleet.devices[0], zoo.load("wrist")
    file = tmp_path / "wrist.tflite"
    file.write_bytes(other.data)
    file.with_suffix(".card").write_bytes(other.card.encode())
    await fleet.ask(Command.RELEASE_PROMOTE, version=1)
    await fleet.kill(late)
    shutil.rmtree(fleet.directory.role(late) / "state")
    for each in (fleet.model, file):
        await sign(fleet, "allow-model", each)
    await fleet.publish(file)
    await fleet.start_again(late)
    await fleet.held_by_all(2)
    await eventually(lambda: {fleet.directory.status(name)["release"]["version"] for name in fleet.devices} == {1})


async def test_masks_are_required_only_if_enough_devices_are_not_quarantined(fleet: LocalFleet) -> None:
    async def signed() -> tuple[list[str], int]:
        policy = json.loads(await run_module("cli", "keys", "policy", "show", "--json", "--keys", fleet.directory.keys))
        return policy["modes"], policy["minimum_cohort"]

    await fleet.begin()
    await fleet.finished()
    await sign(fleet, "set", "modes=plain", "minimum_cohort=1")
    await fleet.ask(Command.FLEET_QUARANTINE, id=fleet.devices[0])
    assert "the site north has 4" in await sign(fleet, "require-masks", "--json", code=1)
    assert await signed() == (["plain"], 1)
    await sign(fleet, "require-masks", "--minimum-cohort", 4)
    assert "already requires 4" in await sign(fleet, "require-masks", "--minimum-cohort", 2, "--json", code=2)
    assert await signed() == (["secure"], 4)
