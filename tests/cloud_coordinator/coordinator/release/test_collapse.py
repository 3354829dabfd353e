"""A collapsed version in a fleet with one site and no validation set, whose scores nobody confirms."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.release.collapse import fell_from, held_out_score
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.metric import NOISE, Metric, Score
from tests.cloud_coordinator.coordinator.releasing import named
from tests.cloud_coordinator.coordinator.training.test_votes import Fleet


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    made = Fleet(tmp_path, 1)
    yield made
    await made.world.close()


@pytest.fixture
async def unguarded(tmp_path: Path) -> AsyncIterator[Fleet]:
    made = Fleet(tmp_path, 1, stop_at_divergence=False)
    yield made
    await made.world.close()


async def score(fleet: Fleet, *scores: float) -> None:
    for each in scores:
        await fleet.rounds(1, holdout_score=each)


async def test_a_collapse_pauses_rounds_and_restores_the_last_good_version(fleet: Fleet) -> None:
    await score(fleet, 0.2, 0.7, 0.9, 0.9, 0.2)
    assert fleet.world.state() is State.PAUSED
    assert fleet.world.coordinator.versions.recent[0].source == 4
    assert named(fleet.world) == [4]


async def test_a_lasting_collapse_is_released_only_if_an_operator_names_it(unguarded: Fleet) -> None:
    world = unguarded.world
    await score(unguarded, 0.9, 0.9, 0.9, *[0.5] * 22)
    await world.restart()
    assert named(world) == [3]
    assert "down from 0.9. Check the round settings" in await unguarded.warnings()
    assert "`fleetfed release promote 25`" in await unguarded.warnings()
    await world.ask(Command.RELEASE_PROMOTE, version=25)
    await world.join(*unguarded.sites)
    await score(unguarded, 0.5)
    assert (named(world), await unguarded.warnings()) == ([26], "")


async def test_releases_do_not_follow_a_slow_decay(unguarded: Fleet) -> None:
    await score(unguarded, 0.95, 0.95, 0.88, 0.8, 0.72, 0.64, 0.56)
    assert named(unguarded.world) == [4]


async def test_one_score_of_a_pretrained_model_blocks_a_version_that_guesses(unguarded: Fleet) -> None:
    await score(unguarded, 0.95, 0.2, 0.2)
    assert named(unguarded.world) == [1]


@pytest.mark.parametrize("honest_before", [0, 1, 6])
async def test_one_false_high_score_neither_pauses_rounds_nor_blocks_a_release(
    fleet: Fleet, honest_before: int
) -> None:
    await score(fleet, *[0.4] * honest_before, 1.0, 0.4, 0.4)
    assert (fleet.world.state(), named(fleet.world)) == (State.COLLECTING, [honest_before + 3])


async def test_a_rollback_does_not_lead_to_a_collapsed_release(unguarded: Fleet) -> None:
    world = unguarded.world
    await score(unguarded, 0.9, 0.9, 0.2)
    await world.ask(Command.RELEASE_PROMOTE, version=3)
    await score(unguarded, 0.9)
    assert named(world) == [4]
    answer = await world.ask(Command.RELEASE_ROLLBACK)
    assert (answer.error, named(world)) == ("nothing_before", [4])
    assert "`fleetfed release promote 3`" in answer.detail


@pytest.mark.parametrize(("error", "baseline"), [(2.9, None), (3.1, 2.0)])
def test_an_error_has_collapsed_if_it_is_half_above_the_second_lowest(error: float, baseline: float | None) -> None:
    earlier = [Score(Metric.ERROR, each) for each in (0.0, 2.0, 2.5)]
    assert fell_from(Score(Metric.ERROR, error), earlier, chance=0.0) == baseline


@pytest.mark.parametrize(("noise", "counts"), [(0.03, True), (0.1, False)])
def test_a_score_counts_only_if_dp_noise_cannot_explain_a_large_fall(noise: float, counts: bool) -> None:
    assert (held_out_score({"holdout_recall": 0.5, NOISE: noise}, Metric.RECALL) is not None) == counts


def test_one_false_high_score_does_not_block_a_low_accuracy_on_many_classes() -> None:
    earlier = [Score(Metric.ACCURACY, each) for each in (1.0, 0.14)]
    assert fell_from(Score(Metric.ACCURACY, 0.15), earlier, chance=0.01) is None
