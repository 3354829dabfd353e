"""The warning about a doubled error rate."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.observers.error_rate import ErrorRates
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.training.test_votes import Fleet, tie


@pytest.mark.parametrize(
    ("history", "examples", "doubled"),
    [
        pytest.param([0.03, 0.03, 0.12, 0.12], 800, 2, id="doubled"),
        pytest.param([0.03, 0.03, 0.12, 0.12], 50, 0, id="few errors"),
        pytest.param([0.03, 0.03, 0.12, 0.04], 800, 0, id="recovered"),
        pytest.param([0.12, 0.0, 0.12, 0.12], 800, 0, id="one lucky score"),
        pytest.param([0.1 + 0.02 * step for step in range(12)], 4000, 4, id="gradual"),
        pytest.param([0.03, 0.12, 0.12], 800, 2, id="from the first round of a trained model"),
    ],
)
def test_only_a_lasting_rise_beyond_chance_counts(history: list[float], examples: int, doubled: int) -> None:
    rates = ErrorRates()
    for rate in history:
        rates = rates.after(rate, examples)
    assert rates.doubled == doubled


@pytest.mark.long
async def test_fourth_doubled_rate_warns_without_a_pause_until_the_next_run(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path, 1, rounds=7)

    async def report(versions: int, accuracy: float) -> str:
        await fleet.rounds(versions, holdout_examples=160, holdout_score=accuracy, comparison=tie(accuracy))
        return await fleet.warnings()

    await report(2, 0.97)
    assert await report(3, 0.88) == ""
    assert "error rate rose from 3% to 12%" in await report(1, 0.88)
    await report(1, 0.95)
    await fleet.world.restart()
    await fleet.world.join(*fleet.sites)
    assert fleet.world.state() is State.FINISHED
    assert "wrong labels" in await fleet.warnings()
    await fleet.world.ask(Command.ROUND_START)
    assert await fleet.warnings() == ""
    assert await report(5, 0.88) == ""
    await fleet.world.close()
