"""Covers the commands that add and remove tasks."""

from __future__ import annotations

from pathlib import Path

from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.small_models import write_model

from fleetfed.cloud_coordinator.authority.keys.policy import with_model
from fleetfed.cloud_coordinator.coordinator.storage.task_names import task_names
from fleetfed.shared.trust.policy import OtherCards, Policy


async def test_a_task_whose_model_the_policy_forbids_is_not_added(world: World, tmp_path: Path) -> None:
    allowed, other = (write_model(tmp_path / name, name=name) for name in ("allowed", "other"))
    world.coordinator.context.verifier.policy = with_model(Policy(other_cards=OtherCards.NONE), allowed)
    assert "allow-model" in (await world.ask("task.add", name="camera", upload=world.upload(other))).detail
    assert task_names(world.store, ()) == ()
    assert not world.config.for_task("camera").state.exists()
    assert not (await world.ask("task.add", name="camera", upload=world.upload(allowed))).error
    assert task_names(world.store, ()) == ("camera",)


async def test_a_task_whose_model_is_corrupt_is_not_added(world: World, tmp_path: Path) -> None:
    file = write_model(tmp_path / "corrupt")
    file.write_bytes(file.read_bytes()[:-1])
    assert (await world.ask("task.add", name="camera", upload=world.upload(file))).error == "invalid"
    assert task_names(world.store, ()) == ()
