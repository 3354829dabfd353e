"""The commands that publish, list and roll back models."""

from __future__ import annotations

import hashlib
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World, facts
from fleetfed_testing.deployed import DIGITS_INT8, changed, digit_pictures, imported
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import small_model, write_model

from fleetfed.cloud_coordinator.authority.keys.policy import with_model
from fleetfed.models import zoo
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import StorageError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.step import step_rms
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.patch.delta import make_patch
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, Policy
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.retained import download, fetch, state


@pytest.mark.long
async def test_a_rollback_is_a_new_version_with_the_old_file(world: World, north: ScriptedGateway) -> None:
    first = download(world)
    await world.ask(Command.ROUND_START, rounds=2)
    for number in range(2):
        await world.run_round(north, seed=number)
        download(world)
    answer = await world.ask(Command.MODEL_ROLLBACK, version=1)
    assert answer.result["version"] == 4
    assert answer.result["parent"] == 3
    assert answer.result["source"] == 1
    assert world.manifest().patches == ()
    assert download(world) == first
    assert (await world.ask(Command.MODEL_ROLLBACK, version=1)).error == "same_model"
    assert (await world.ask(Command.MODEL_ROLLBACK, version=99)).error == "no_such_version"
    assert state(world) is State.PAUSED
    assert "`fleetfed round start`" in answer.result["rounds"]
    assert "`fleetfed round start`" in (await world.ask(Command.ROUND_STATUS)).result["waiting_for"]
    assert (await world.ask(Command.ROUND_RESUME)).error == "all_made"
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north, seed=0)
    assert world.manifest().version == 5
    download(world)


async def test_a_model_is_published_from_a_file(world: World, tmp_path: Path) -> None:
    other = write_model(tmp_path / "other", seed=2)
    answer = await world.publish(other)
    assert answer.error == ""
    assert answer.result["version"] == 2
    assert download(world) == other.read_bytes()
    other.write_bytes(other.read_bytes()[:-1])
    assert "its card expects" in (await world.publish(other)).detail
    assert world.manifest().version == 2


@pytest.mark.long
async def test_model_similar_to_previous_version_is_published_as_a_patch(world: World, tmp_path: Path) -> None:
    file = write_model(tmp_path / "wide", name="wide", width=400)
    assert (await world.publish(file)).result["patch_bytes"] == 0
    table = ModelCard.decode(file.with_suffix(".card").read_bytes()).table
    whole, before = world.manifest().full.size, file.read_bytes()
    # Each costs a third of a whole file or more, so the third is more than newcomers are to fetch.
    for version, full_version in ((3, 2), (4, 2), (5, 5)):
        trained = bytearray(before)
        write_weights(trained, table, read_weights(trained, table) * np.float32(1 + version * 1e-4))
        file.write_bytes(trained)
        row = (await world.publish(file)).result
        assert whole / 3 < row["patch_bytes"] < whole / 2
        assert world.manifest().full_version == full_version
        assert download(world) == trained
    # Weights without relation to those before are not worth a patch.
    other = write_model(tmp_path / "other", seed=9, name="wide", width=400)
    assert (await world.publish(other)).result["patch_bytes"] == 0
    assert download(world) == other.read_bytes()


@pytest.mark.long
async def test_republished_inference_only_export_is_sent_as_a_patch(world: World, tmp_path: Path) -> None:
    ready, file = zoo.load("digits"), tmp_path / "export.tflite"
    data, table, patches = bytearray(ready.data), ready.card.table, []
    for by in (1.0, 1.001):
        write_weights(data, table, read_weights(data, table) * np.float32(by))
        export = make_inference_file(bytes(data))
        file.write_bytes(export)
        file.with_suffix(".card").write_bytes(inference_card(export, ready.card).encode())
        row = (await world.publish(file)).result
        patches.append(row["patch_bytes"])
        assert download(world) == export
    assert patches[0] == 0
    assert 0 < patches[1] < len(export) / 2
    assert world.manifest().full_version == 2


@pytest.mark.long
async def test_sidecar_patch_is_used_only_if_it_reproduces_the_model(world: World, tmp_path: Path) -> None:
    file = write_model(tmp_path / "wide", name="wide", width=400)
    await world.publish(file)
    table = ModelCard.decode(file.with_suffix(".card").read_bytes()).table
    made = make_patch(file.read_bytes(), np.random.default_rng(1).normal(size=table.parameters) / 100, table)
    file.write_bytes(made.file)
    file.with_suffix(".patch").write_bytes(made.patch)
    row = (await world.publish(file)).result
    assert row["patch_bytes"] < len(made.patch) + 50
    assert download(world) == made.file
    # It lies there still, and makes another file than the next one.
    trained = bytearray(made.file)
    write_weights(trained, table, read_weights(trained, table) * np.float32(1.0001))
    file.write_bytes(trained)
    assert (await world.publish(file)).result["patch_bytes"] > 2 * len(made.patch)
    assert download(world) == trained


async def test_versions_are_listed_and_shown(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north)
    listed = (await world.ask(Command.MODEL_LIST, limit=5)).result["versions"]
    assert [row["version"] for row in listed] == [2, 1]
    assert listed[0]["sha256"] == world.manifest().sha256.hex()
    assert listed[0]["contributors"] == 3
    shown = (await world.ask(Command.MODEL_SHOW)).result
    assert shown["parameters"] == 65
    assert hashlib.sha256(download(world)).hexdigest() == shown["sha256"]
    assert world.store.latest_version() is not None
    assert shown["file"].startswith(str(world.directory))
    assert (await world.ask(Command.MODEL_SHOW, version=7)).error == "no_such_version"


@pytest.mark.long
async def test_rollback_across_architectures_restores_the_model_card(world: World, tmp_path: Path) -> None:
    for seed, name in enumerate(("second", "third", "fourth")):
        await world.publish(write_model(tmp_path / "other", seed, name=name))
    # A start collects what nothing refers to any more.
    await world.restart()
    assert (await world.ask(Command.MODEL_ROLLBACK, version=1)).error == ""
    download(world)
    assert ModelCard.decode(fetch(world, world.manifest().card)) == small_model()[1]


async def test_publish_on_full_disk_fails_and_can_be_retried(tmp_path: Path) -> None:
    class Full(BlobStore):
        full = False

        def put(self, *objects: bytes | memoryview) -> list[Digest]:
            if Full.full:
                raise StorageError("no space left on device")
            return super().put(*objects)

    world = World(tmp_path, autostart=False, blobs=Full)
    other = write_model(tmp_path / "other", seed=2)
    Full.full = True
    answer = await world.publish(other)
    assert (answer.error, answer.detail) == ("storage", "no space left on device")
    Full.full = False
    assert (await world.publish(other)).result["version"] == 2
    await world.close()


@pytest.mark.long
async def test_externally_trained_model_requires_owner_approval(world: World, tmp_path: Path) -> None:
    other = write_model(tmp_path / "other", seed=2)
    named = hashlib.sha256(other.read_bytes()).digest()
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, version=1, largest_step=0.01)
    before = facts(world)
    answer = await world.publish(other)
    assert (answer.error, "keys policy allow-model" in answer.detail) == ("large_step", True)
    assert facts(world) == before
    world.coordinator.context.verifier.policy = replace(
        UNRESTRICTED_POLICY, version=2, largest_step=0.01, models=(named,)
    )
    assert (await world.publish(other)).result["version"] == 2
    # Back to the first is as far, so the rollback spans as many versions as devices demand for that.
    back = (await world.ask(Command.MODEL_ROLLBACK, version=1)).result
    first, second = (world.store.version(number) for number in (1, 2))
    assert first is not None
    assert second is not None
    files = [world.coordinator.context.blobs.get(each.file or b"") for each in (first, second)]
    moved = step_rms(files[0], files[1], world.coordinator.versions.card(first).table)
    assert back["version"] == 2 + math.ceil(moved / 0.01) > 4
    with world.coordinator.context.outbox.transaction():
        world.store.forget_files(keep=2)
    assert [each.file is None for each in map(world.store.version, (1, 2)) if each] == [True, False]


@pytest.mark.long
async def test_switching_architecture_cannot_bypass_the_step_limit(world: World, tmp_path: Path) -> None:
    allowed, planted = (write_model(tmp_path / str(seed), name="other", seed=seed) for seed in (2, 3))
    world.coordinator.context.verifier.policy = with_model(Policy(), allowed)
    assert (await world.publish(planted)).error == "large_step"
    assert (await world.publish(allowed)).result["version"] == 2
    await world.ask(Command.RELEASE_PROMOTE, version=2)
    # The policy never named the first architecture.
    for back in (await world.ask(Command.MODEL_ROLLBACK, version=1), await world.ask(Command.RELEASE_ROLLBACK)):
        assert "allow-model" in back.detail


async def status_warnings(world: World) -> str:
    return " ".join((await world.ask(Command.ROUND_STATUS)).result["warnings"])


@pytest.mark.parametrize(("classes", "accuracy", "warns"), [(0, 0.12, True), (0, 0.5, False), (10, 0.12, False)])
@pytest.mark.long
async def test_status_warns_only_of_a_trained_head_that_devices_score_near_chance(
    world: World, tmp_path: Path, classes: int, accuracy: float, warns: bool
) -> None:
    await world.publish(imported(DIGITS_INT8.read_bytes(), classes=classes).save(tmp_path))
    world.coordinator.registry.add_metrics({"holdout_accuracy": accuracy})
    assert ("near chance" in await status_warnings(world)) == warns


@pytest.mark.long
async def test_versions_show_their_agreement_and_a_large_fall_only_warns(world: World, tmp_path: Path) -> None:
    built = imported(DIGITS_INT8.read_bytes(), examples=digit_pictures(0, 64)[0], rehearse=True, last_layers=1)
    assert (await world.publish(built.save(tmp_path))).result["metrics"]["agreement"] == 1
    assert "forgotten" not in await status_warnings(world)
    ruined = replace(built, data=changed(built, np.negative))
    assert (await world.publish(ruined.save(tmp_path))).result["metrics"]["agreement"] == 0
    assert "forgotten" in await status_warnings(world)
