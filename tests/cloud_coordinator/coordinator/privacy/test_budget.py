"""The privacy account limits DP rounds, and the noise state survives a restart."""

from __future__ import annotations

import stat
import threading
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import plain_rounds

from fleetfed.cloud_coordinator.coordinator.privacy import accounting
from fleetfed.cloud_coordinator.coordinator.privacy.config import PrivacyConfig
from fleetfed.cloud_coordinator.coordinator.privacy.matrix import MatrixState
from fleetfed.cloud_coordinator.coordinator.storage.store import NOISE
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.messages import Command, Weighting
from fleetfed.shared.wire.privacy import Mechanism
from tests.cloud_coordinator.coordinator.privacy.rounds import noise_of, world_of

pytest.importorskip("dp_accounting")


async def test_a_round_beyond_the_budget_is_rejected_and_said_to_be(tmp_path: Path) -> None:
    privacy = PrivacyConfig(noise_multiplier=5.0, epsilon=1.3, participations=100)
    world, gateway = await world_of(tmp_path, privacy)
    for _ in range(2):
        await world.run_round(gateway)
    assert world.coordinator.machine.state.value == "paused"
    assert world.coordinator.machine.last_round == 2
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert "privacy budget is spent" in status["waiting_for"]
    assert "1.3" in status["waiting_for"]
    assert status["privacy"]["epsilon"] <= 1.3
    for command in (Command.ROUND_START, Command.ROUND_RESUME):
        rejected = await world.ask(command)
        assert rejected.error == "privacy_budget"
    # Who raises the budget answers for it; what was spent stays spent.
    await world.restart()
    await world.join(gateway)
    answer = await world.ask(Command.ROUND_START, privacy={"epsilon": 5.0})
    assert not answer.error
    await world.pass_time(2_000)
    plan = world.plan()[0]
    assert plan.round == 3
    account = world.coordinator.privacy.account()
    assert [each.rounds for each in account.segments] == [3]
    await world.close()


async def test_an_aborted_round_stays_in_the_account(tmp_path: Path) -> None:
    world, gateway = await world_of(tmp_path, PrivacyConfig(participations=10))
    await world.ask(Command.ROUND_ABORT)
    await world.ask(Command.ROUND_RESUME)
    await world.pass_time(10_000)
    await world.run_round(gateway)
    assert world.coordinator.privacy.account().segments[0].rounds >= 2
    assert world.manifest().metrics["epsilon"] > accounting.epsilon(
        (world.coordinator.privacy.account().segments[0].over(1),), 1e-6
    )
    await world.close()


async def test_correlated_noise_goes_on_over_a_restart_and_nobody_else_can_read_it(tmp_path: Path) -> None:
    privacy = PrivacyConfig(mechanism=Mechanism.MATRIX, band=3, separation=3, participations=4, noise_multiplier=9.0)
    world, gateway = await world_of(tmp_path, privacy)
    lengths, names = [], []
    for number in range(1, 5):
        await world.run_round(gateway, seed=number)
        name = world.store.document(NOISE)
        assert name is not None
        names.append(name)
        state = MatrixState.decode(world.coordinator.blobs.get(name))
        assert state.round == number
        lengths.append(len(state.history))
        assert stat.S_IMODE(world.coordinator.blobs.path(name).stat().st_mode) == 0o600
        await world.restart()
        await world.join(gateway)
    assert lengths == [1, 2, 2, 2]
    # The next round knows the last; older states are gone.
    assert len(set(names)) == 4
    assert [world.coordinator.blobs.has(name) for name in names] == [False, False, False, True]
    noise = noise_of(world)
    assert noise.state is not None
    assert noise.state.mechanism == noise.mechanism
    await world.close()


async def test_under_another_key_correlated_noise_begins_anew(tmp_path: Path) -> None:
    """Devices that believe the old key no more may be in two rounds nearer than the band, which costs more than two."""
    privacy = PrivacyConfig(mechanism=Mechanism.MATRIX, band=3, separation=3, participations=4, noise_multiplier=9.0)
    world, gateway = await world_of(tmp_path, privacy)
    await world.run_round(gateway)
    await world.close()
    world.fleet.identity("coordinator-2", Role.COORDINATOR, "_")
    world._signer = world.fleet.signer("coordinator-2", Role.COORDINATOR, "_")
    world.open()
    await world.join(gateway)
    await world.ask(Command.ROUND_RESUME)
    await world.pass_time(10_000)
    await world.run_round(gateway, seed=2)
    name = world.store.document(NOISE)
    assert name is not None
    state = MatrixState.decode(world.coordinator.blobs.get(name))
    assert (state.round, len(state.history)) == (world.end().round, 1)
    account = world.coordinator.privacy.account()
    assert [(each.rounds >= 2, each.participations) for each in account.segments] == [(True, 2)]
    await world.close()


async def test_the_library_is_imported_beside_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes seconds, in which nobody would be answered."""
    threads: list[int] = []
    real = accounting.load

    def load() -> Any:
        threads.append(threading.get_ident())
        return real()

    monkeypatch.setattr(accounting, "load", load)
    world, _ = await world_of(tmp_path, PrivacyConfig(participations=10))
    private = plain_rounds(weighting=Weighting.UNIFORM, privacy=PrivacyConfig())
    await world.coordinator.privacy.prepare(plain_rounds(), private)
    await world.coordinator.privacy.prepare(plain_rounds())
    await world.ask(Command.ROUND_PAUSE)
    await world.ask(Command.ROUND_ABORT)
    assert (await world.ask(Command.ROUND_RESUME)).error == ""
    await world.ask(Command.ROUND_PAUSE)
    await world.ask(Command.ROUND_ABORT)
    assert (await world.ask(Command.ROUND_START)).error == ""
    assert len(threads) == 3
    assert threading.get_ident() not in threads
    await world.close()
