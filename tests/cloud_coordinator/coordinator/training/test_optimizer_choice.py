"""Which server optimizer a real coordinator uses, and how its momentum passes from one version to the next."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import small_model, write_model

from fleetfed.cloud_coordinator.coordinator.config import ClipConfig, OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.settings.aggregation import SecureConfig
from fleetfed.cloud_coordinator.coordinator.training.optimizer_choice import choose_optimizer
from fleetfed.shared.model.attachments import Blends
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.round.test_guard import GOOD, ScriptedEvaluator, judged_by

_, CARD = small_model()
ORDINARY: dict[str, Any] = {"card": replace(CARD, arrived_trained=False), "is_private": False, "is_robust": False}
EXCEPTIONS = [
    {"card": replace(CARD, arrived_trained=True)},
    {"is_private": True},
    {"is_robust": True},
    {"uses_scaffold": True},
    {"card": replace(CARD, arrived_trained=True, blends=Blends())},
    {"aggregation": SecureConfig(update_bytes=39_999)},
]


@pytest.mark.parametrize("update_bytes", [None, 0, 40_000])
def test_default_is_nesterov(update_bytes: int | None) -> None:
    choice = choose_optimizer(OptimizerConfig(), **ORDINARY, aggregation=SecureConfig(update_bytes=update_bytes))
    assert (choice.name, choice.reason) == ("nesterov", "")


@pytest.mark.parametrize("exception", EXCEPTIONS)
def test_default_is_fedavg_with_a_reason_where_momentum_can_harm(exception: dict[str, Any]) -> None:
    choice = choose_optimizer(OptimizerConfig(), **ORDINARY | exception)
    assert choice.name == "fedavg"
    assert choice.reason


@pytest.mark.parametrize("exception", [{}, *EXCEPTIONS])
def test_named_optimizer_always_wins(exception: dict[str, Any]) -> None:
    for name in OptimizerName:
        assert choose_optimizer(OptimizerConfig(name=name), **ORDINARY | exception).name == name
    assert choose_optimizer(OptimizerConfig(factory="my:Own"), **ORDINARY | exception).name == "my:Own"


class Training:
    """A coordinator with the default optimizer. Its devices send the same updates in every round."""

    def __init__(self, directory: Path) -> None:
        # With another bit width, the scripted devices would draw other values.
        clips = ClipConfig(bits=8, first_bits=8)
        self.world = World(directory, rounds=plain_rounds(start_when=3, weight_cap=50), clips=clips)
        self.north = ScriptedGateway(self.world.fleet, "north", ["a", "b", "c"])

    async def join(self) -> None:
        await self.world.join(self.north)

    async def start(self, **settings: Any) -> None:
        assert not (await self.world.ask(Command.ROUND_START, **settings)).error
        await self.world.pass_time(2_000)

    async def stop(self) -> None:
        await self.world.ask(Command.ROUND_ABORT)

    def weights(self) -> Any:
        versions = self.world.coordinator.versions
        latest = versions.recent[0]
        assert latest.file is not None
        return read_weights(self.world.coordinator.context.blobs.get(latest.file), versions.card(latest).table)

    async def acceleration(self, rounds: int = 1) -> float:
        """Run some rounds, and return the last step's length over its length without momentum."""
        for _ in range(rounds):
            before = self.weights()
            await self.world.run_round(self.north)
        return float(np.sqrt(np.mean((self.weights() - before) ** 2)) / self.world.manifest().metrics["step"])

    async def status(self) -> Any:
        return (await self.world.ask(Command.ROUND_STATUS)).result


@pytest.fixture
async def training(tmp_path: Path) -> AsyncIterator[Training]:
    training = Training(tmp_path / "fleet")
    await training.join()
    yield training
    await training.world.close()


@pytest.mark.long
async def test_momentum_carries_over_to_the_next_round(training: Training) -> None:
    assert await training.acceleration() == pytest.approx(1)
    assert await training.acceleration() == pytest.approx(1.25, rel=0.02)
    assert await training.acceleration() > 1.4


@pytest.mark.long
async def test_restarted_coordinator_makes_the_same_file(training: Training, tmp_path: Path) -> None:
    restarted = Training(tmp_path / "restarted")
    await restarted.join()
    for _ in range(4):
        await restarted.acceleration()
        await restarted.world.restart()
        await restarted.join()
    assert await training.acceleration(4) > 1.4
    assert restarted.world.manifest().sha256 == training.world.manifest().sha256
    await restarted.world.close()


@pytest.mark.long
async def test_aborted_round_leaves_the_momentum_unchanged(training: Training, tmp_path: Path) -> None:
    aborted = Training(tmp_path / "aborted")
    await aborted.join()
    await aborted.acceleration(2)
    await aborted.stop()
    await aborted.start()
    await aborted.acceleration()
    await training.acceleration(3)
    assert aborted.world.manifest().sha256 == training.world.manifest().sha256
    await aborted.world.close()


@pytest.mark.long
async def test_rollback_starts_without_momentum(training: Training) -> None:
    await training.acceleration(4)
    await training.stop()
    assert not (await training.world.ask(Command.MODEL_ROLLBACK, version=4)).error
    await training.start()
    assert await training.acceleration() == pytest.approx(1)


@pytest.mark.long
async def test_restored_checkpoint_starts_without_momentum(training: Training) -> None:
    judged_by(training.world, ScriptedEvaluator(*GOOD, 0.1, 0.1, *GOOD))
    await training.acceleration(len(GOOD) + 2)
    assert "is restored" in (await training.status())["waiting_for"]
    await training.start()
    assert await training.acceleration() == pytest.approx(1)


@pytest.mark.long
async def test_candidates_that_the_gate_rejects_keep_the_momentum(training: Training) -> None:
    judged_by(training.world, ScriptedEvaluator(0.95, *[0.9] * 4))
    await training.stop()
    accelerations = []
    # The last version of each run is a candidate.
    for _ in range(5):
        await training.start(rounds=1)
        accelerations.append(await training.acceleration())
    releases = training.world.coordinator.registry.releases
    assert releases.rejected[-1].version == 6
    assert min(accelerations[2:]) > 1.3


@pytest.mark.long
async def test_published_model_starts_without_momentum(training: Training, tmp_path: Path) -> None:
    await training.acceleration(3)
    await training.stop()
    assert not (await training.world.publish(write_model(tmp_path, seed=2))).error
    await training.start()
    assert await training.acceleration() == pytest.approx(1)


@pytest.mark.long
async def test_status_and_history_name_the_optimizer_of_each_run(training: Training) -> None:
    await training.acceleration(2)
    assert (await training.status())["server_optimizer"] == "nesterov"
    await training.stop()
    await training.start(aggregation={"robust": "median"})
    assert await training.acceleration() == pytest.approx(1)
    status = await training.status()
    assert status["server_optimizer"] == "fedavg"
    assert "robust aggregation" in status["server_optimizer_reason"]
    assert [row.get("server_optimizer") for row in status["history"]] == ["nesterov", "nesterov", None, "fedavg"]


@pytest.mark.long
async def test_fleet_trains_a_model_that_can_forget_without_momentum(training: Training, tmp_path: Path) -> None:
    file = write_model(tmp_path, seed=2, name="deployed")
    card = file.with_suffix(".card")
    card.write_bytes(replace(ModelCard.decode(card.read_bytes()), arrived_trained=True).encode())
    await training.stop()
    assert not (await training.world.publish(file)).error
    await training.start()
    assert await training.acceleration(3) == pytest.approx(1)
    assert "forget" in (await training.status())["server_optimizer_reason"]


@pytest.mark.parametrize(("importer", "name"), [(5, "fedavg"), (6, "nesterov")])
def test_import_whose_card_cannot_say_that_it_arrived_trained_gets_no_momentum(importer, name):
    card = replace(CARD, arrived_trained=False, builder=f"fleetfed importer {importer}")
    assert choose_optimizer(OptimizerConfig(), card, is_private=False, is_robust=False).name == name
