"""The privacy account limits DP rounds and survives a restart."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import plain_rounds

from fleetfed.cloud_coordinator.coordinator.privacy import accounting
from fleetfed.cloud_coordinator.coordinator.settings.privacy import CoordinatorNoise
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.privacy.rounds import world_of

pytest.importorskip("dp_accounting")


@pytest.mark.long
async def test_round_over_budget_pauses_the_run_until_budget_is_raised(tmp_path: Path) -> None:
    privacy = CoordinatorNoise(noise_multiplier=5.0, epsilon=1.3, participations=100)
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


@pytest.mark.long
async def test_aborted_round_still_counts_against_the_privacy_budget(tmp_path: Path) -> None:
    world, gateway = await world_of(tmp_path, CoordinatorNoise(participations=10))
    await world.ask(Command.ROUND_ABORT)
    await world.ask(Command.ROUND_RESUME)
    await world.pass_time(10_000)
    await world.run_round(gateway)
    assert world.coordinator.privacy.account().segments[0].rounds >= 2
    assert world.manifest().metrics["epsilon"] > accounting.epsilon(
        (world.coordinator.privacy.account().segments[0].over(1),), 1e-6
    )
    await world.close()


@pytest.mark.long
async def test_dp_accounting_is_imported_off_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes seconds, in which nobody would be answered."""
    threads: list[int] = []
    real = accounting.load

    def load() -> Any:
        threads.append(threading.get_ident())
        return real()

    monkeypatch.setattr(accounting, "load", load)
    world, _ = await world_of(tmp_path, CoordinatorNoise(participations=10))
    private = plain_rounds(privacy=CoordinatorNoise())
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
