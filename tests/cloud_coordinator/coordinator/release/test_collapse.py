"""A collapsed version in a fleet with one site and no validation set, whose scores nobody confirms."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.small_models import with_output, write_model

from fleetfed.cloud_coordinator.coordinator.release.collapse import collapse, held_out_score
from fleetfed.models import zoo
from fleetfed.shared.control.states import State
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.table import write_weights
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.metric import MONITOR, NOISE, Metric
from tests.cloud_coordinator.coordinator.release.test_log import devices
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


@pytest.mark.long
async def test_a_lasting_collapse_is_released_only_if_an_operator_names_it(unguarded: Fleet) -> None:
    world = unguarded.world
    await score(unguarded, 0.9, 0.9, 0.9, *[0.5] * 22)
    await world.restart()
    assert named(world) == [3]
    assert "down from 0.9. Check the round settings" in await unguarded.warnings()
    assert "release promote" not in await unguarded.warnings()
    await world.ask(Command.RELEASE_PROMOTE, version=25)
    await world.join(*unguarded.sites)
    await score(unguarded, 0.5)
    assert (named(world), await unguarded.warnings()) == ([26], "")


async def run(fleet: Fleet, *scores: float, **settings: Any) -> None:
    assert (await fleet.world.ask(Command.ROUND_START, rounds=len(scores), **settings)).error == ""
    await score(fleet, *scores)


@pytest.fixture
async def trained(tmp_path: Path) -> AsyncIterator[Fleet]:
    """A finished run whose version 4 is released."""
    made = Fleet(tmp_path, 1, rounds=4)
    await score(made, 0.7, 0.9, 0.9, 0.9)
    assert (made.world.state(), named(made.world)) == (State.FINISHED, [4])
    yield made
    await made.world.close()


@pytest.mark.long
async def test_the_status_names_a_rollback_after_which_releases_resume(trained: Fleet) -> None:
    await run(trained, 0.1, 0.1, stop_at_divergence=False)
    assert "`fleetfed model rollback 4`" in await trained.warnings()
    assert "release promote" not in await trained.warnings()
    assert (await trained.world.ask(Command.MODEL_ROLLBACK, version=4)).error == ""
    assert await trained.warnings() == ""
    await run(trained, 0.9, 0.85)
    assert named(trained.world) == [9]


@pytest.mark.long
async def test_a_rollback_to_an_older_version_is_released_once_it_has_caught_up(trained: Fleet) -> None:
    assert (await trained.world.ask(Command.MODEL_ROLLBACK, version=1)).error == ""
    await run(trained, 0.7, 0.8)
    assert named(trained.world) == [4]
    assert "`fleetfed release promote 7`" in await trained.warnings(), "version 8 has no score"
    await run(trained, 0.895)
    assert (named(trained.world), await trained.warnings()) == ([8], "")


@pytest.mark.long
async def test_a_model_that_an_unchecked_run_left_guessing_pauses_the_next_run(trained: Fleet) -> None:
    await run(trained, 0.9, 0.1, 0.1, stop_at_divergence=False, training={"learning_rate": 5.0})
    await run(trained, 0.1, stop_at_divergence=True, training={"learning_rate": 0.05})
    assert trained.world.state() is State.PAUSED
    assert trained.world.coordinator.versions.recent[0].source == 5
    told = (await trained.world.ask(Command.ROUND_STATUS)).result["waiting_for"]
    assert "Suspected cause: training.learning_rate = 5.0" in told


async def test_releases_do_not_follow_a_slow_decay(unguarded: Fleet) -> None:
    await score(unguarded, 0.95, 0.95, 0.88, 0.8, 0.72, 0.64, 0.56)
    assert named(unguarded.world) == [4]


async def test_one_score_of_a_pretrained_model_blocks_a_version_that_guesses(unguarded: Fleet) -> None:
    await score(unguarded, 0.95, 0.2, 0.2)
    assert named(unguarded.world) == [1]


@pytest.mark.parametrize("honest_before", [1, 6])
@pytest.mark.long
async def test_one_false_high_score_neither_pauses_rounds_nor_blocks_a_release(
    fleet: Fleet, honest_before: int
) -> None:
    await score(fleet, *[0.4] * honest_before, 1.0, 0.4, 0.4)
    assert (fleet.world.state(), named(fleet.world)) == (State.COLLECTING, [honest_before + 3])


async def test_a_false_high_score_of_random_weights_pauses_nothing(fleet: Fleet, tmp_path: Path) -> None:
    path = write_model(tmp_path / "random")
    card, file = ModelCard.decode(path.with_suffix(".card").read_bytes()), bytearray(path.read_bytes())
    write_weights(file, card.table, zoo.initial_weights(card, 1))
    path.write_bytes(file)
    assert (await fleet.world.publish(path)).error == ""
    await score(fleet, 1.0, *[0.4] * 5)
    assert fleet.world.state() is State.COLLECTING


@pytest.mark.parametrize("later", [[0.4], [0.7] * 4])
@pytest.mark.long
async def test_a_trained_first_model_that_round_1_ruins_stays_released(fleet: Fleet, later: list[float]) -> None:
    await score(fleet, 0.96, *later)
    assert (fleet.world.state(), named(fleet.world)) == (State.PAUSED, [1])
    assert fleet.world.coordinator.versions.recent[0].source == 1


async def test_a_lasting_fall_after_one_good_score_pauses_rounds_and_restores_that_version(fleet: Fleet) -> None:
    await score(fleet, 0.2, 0.96, *[0.19] * 4)
    assert (fleet.world.state(), named(fleet.world)) == (State.PAUSED, [2])
    assert fleet.world.coordinator.versions.recent[0].source == 2


async def test_a_ruined_regression_is_not_released_and_pauses_rounds(fleet: Fleet, tmp_path: Path) -> None:
    world, path = fleet.world, write_model(tmp_path / "numbers", seed=2)
    card = ModelCard.decode(path.with_suffix(".card").read_bytes())
    path.with_suffix(".card").write_bytes(with_output(card, task=Task.REGRESSION, classes=0, class_names=()).encode())
    assert (await world.publish(path)).error == ""
    await world.ask(Command.RELEASE_PROMOTE, version=2)
    await score(fleet, 0.9, 0.3, 0.25, *[0.9] * 4)
    assert (world.state(), named(world)) == (State.PAUSED, [4])
    assert world.coordinator.versions.recent[0].source == 4
    assert "error rose to 0.9 from 0.3" in (await world.ask(Command.ROUND_STATUS)).result["waiting_for"]


async def release_after_a_collapsed_one(fleet: Fleet, accuracy: float) -> None:
    await score(fleet, 0.9, 0.9, accuracy)
    await fleet.world.ask(Command.RELEASE_PROMOTE, version=3)
    await score(fleet, 0.9)
    assert named(fleet.world) == [4]


@pytest.mark.parametrize("accuracy", [0.2, 0.6])
@pytest.mark.long
async def test_a_rollback_does_not_lead_to_a_collapsed_release(unguarded: Fleet, accuracy: float) -> None:
    await release_after_a_collapsed_one(unguarded, accuracy)
    answer = await unguarded.world.ask(Command.RELEASE_ROLLBACK)
    assert (answer.error, named(unguarded.world)) == ("nothing_before", [4])
    assert "`fleetfed release promote 3`" in answer.detail


@pytest.mark.parametrize(("accuracy", "used"), [(0.6, 4), (0.8, 3)])
@pytest.mark.long
async def test_holdbacks_restore_the_previous_release_unless_it_has_collapsed(
    unguarded: Fleet, accuracy: float, used: int
) -> None:
    world = unguarded.world
    await release_after_a_collapsed_one(unguarded, accuracy)
    world.coordinator.fleet.update_devices("g0", devices(5, held_back=5)[0])
    await world.pass_time(round(1000 * world.coordinator.context.config.release.seconds) + 31_000)
    assert named(world) == [used]


async def test_a_refused_rollback_is_a_warning_until_an_operator_releases_a_version(unguarded: Fleet) -> None:
    world = unguarded.world
    await release_after_a_collapsed_one(unguarded, 0.6)
    world.coordinator.fleet.update_devices("g0", devices(5, held_back=5)[0])
    assert "not rolled back" not in await unguarded.warnings()
    await world.pass_time(round(1000 * world.coordinator.context.config.release.seconds) + 31_000)
    assert "release 4 is worse on devices, but was not rolled back" in await unguarded.warnings()
    assert "`fleetfed release promote 3`" in await unguarded.warnings()
    await world.ask(Command.RELEASE_PROMOTE, version=2)
    assert "not rolled back" not in await unguarded.warnings()


async def test_a_rollback_may_lead_to_a_release_that_later_ones_have_far_outgrown(fleet: Fleet) -> None:
    await score(fleet, 0.4, 0.5, 0.9)
    assert (await fleet.world.ask(Command.RELEASE_ROLLBACK)).error == ""
    assert named(fleet.world) == [2]


@pytest.mark.parametrize(("error", "collapsed"), [(2.9, False), (3.1, True)])
def test_an_error_has_collapsed_if_it_is_half_above_the_second_lowest(error: float, collapsed: bool) -> None:
    earlier = [{"holdout_error": each} for each in (0.0, 2.0, 2.5)]
    assert collapse({"holdout_error": error}, earlier, chance=0.0, monitor=None).endswith("down from 2") == collapsed


@pytest.mark.parametrize(("noise", "counts"), [(0.05, True), (0.051, False)])
def test_a_score_counts_only_if_dp_noise_cannot_explain_a_large_fall(noise: float, counts: bool) -> None:
    assert (held_out_score({"holdout_recall": 0.5, NOISE: noise}, Metric.RECALL) is not None) == counts


@pytest.mark.parametrize(
    ("accuracy", "chance", "collapsed"), [(0.15, 0.01, False), (0.54, 0.5, False), (0.51, 0.5, True), (0.15, 0.1, True)]
)
@pytest.mark.parametrize("others", [(), (1.0, 0.14)], ids=["first release", "one false high score"])
def test_a_low_accuracy_has_collapsed_only_if_it_is_that_of_guessing(
    accuracy: float, chance: float, collapsed: bool, others: tuple[float, ...]
) -> None:
    earlier = [{"holdout_accuracy": each} for each in others]
    assert bool(collapse({"holdout_accuracy": accuracy}, earlier, chance=chance, monitor=None)) == collapsed


@pytest.mark.parametrize(("recall", "collapsed"), [(0.7, False), (0.6996, False), (0.699, True)])
def test_the_monitored_score_has_collapsed_if_it_falls_by_more_than_20_points(recall: float, collapsed: bool) -> None:
    good = {"holdout_accuracy": 0.8, "holdout_recall": 0.9}
    found = collapse(good | {"holdout_recall": recall}, [good, good], chance=0.1, monitor=Metric.RECALL)
    assert bool(found) == collapsed


def test_guessing_is_judged_by_the_accuracy_whatever_is_monitored() -> None:
    metrics: dict[str, Any] = {"accuracy": 0.1, "recall": 0.9, MONITOR: "recall"}
    assert "guessing" in collapse(metrics, [], chance=0.1, monitor=Metric.RECALL)


def test_a_version_without_scores_has_not_collapsed() -> None:
    assert collapse({}, [{"holdout_accuracy": 0.9}] * 2, chance=0.1, monitor=None) == ""
