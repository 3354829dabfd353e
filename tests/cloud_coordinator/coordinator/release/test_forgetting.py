"""Covers the rule that a classifier that can forget replaces the release only with a gain."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.deployed import changed
from fleetfed_testing.small_models import small_model, with_output

from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator
from fleetfed.models import zoo
from fleetfed.models.assembly.blends import with_blends
from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, OtherCards
from fleetfed.shared.wire.blobs import publishable_card
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.releasing import named
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by
from tests.cloud_coordinator.coordinator.training.test_votes import Fleet

TRAINED = replace(small_model(name="trained")[1], arrived_trained=True)
RELEASE_SCORE = 0.9


async def publish(world: World, card: ModelCard, *, seed: int = 1) -> None:
    path = world.directory / "published.tflite"
    path.write_bytes(small_model(seed)[0])
    path.with_suffix(".card").write_bytes(card.encode())
    assert (await world.publish(path)).error == ""


async def release(fleet: Fleet, card: ModelCard) -> None:
    """Make a model the release, as version 2."""
    await publish(fleet.world, card, seed=2)
    assert (await fleet.world.ask(Command.RELEASE_PROMOTE, version=2)).error == ""


async def compare(fleet: Fleet, *scores: float) -> None:
    for score in scores:
        comparison = Comparison(examples=10, candidate=score, release=RELEASE_SCORE)
        await fleet.rounds(1, holdout_score=score, comparison=comparison)


def fires_alert(fleet: Fleet) -> bool:
    limits: Any = fleet.world.coordinator.history[-1].report.get("limits", ())
    return Limit.RELEASE in limits


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    made = Fleet(tmp_path, 1)
    yield made
    await made.world.close()


@pytest.mark.long
async def test_a_candidate_without_a_gain_waits_for_an_operator_and_fires_no_alert(fleet: Fleet) -> None:
    await release(fleet, TRAINED)
    await compare(fleet, 0.9, 0.9, 0.895, 0.9)
    assert named(fleet.world) == [2]
    assert not fires_alert(fleet)
    await fleet.world.restart()
    warnings = await fleet.warnings()
    assert "may miss a rare or added class" in warnings
    assert "`fleetfed release promote 5`" in warnings
    assert "blocked" not in warnings
    assert (await fleet.world.ask(Command.RELEASE_PROMOTE, version=5)).error == ""
    assert named(fleet.world) == [5]
    assert "rare or added class" not in await fleet.warnings()


@pytest.mark.long
async def test_the_smallest_gain_is_released(fleet: Fleet) -> None:
    await release(fleet, TRAINED)
    await compare(fleet, 0.9, 0.9, 0.901)
    assert named(fleet.world) == [4]


@pytest.mark.long
async def test_only_three_worse_candidates_in_a_row_fire_the_alert(fleet: Fleet) -> None:
    await release(fleet, TRAINED)
    await compare(fleet, 0.9, 0.85, 0.9, 0.85, 0.85)
    assert not fires_alert(fleet)
    await compare(fleet, 0.85)
    assert fires_alert(fleet)
    assert "releases are blocked" in await fleet.warnings()
    assert "rare or added class" not in await fleet.warnings()


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "card",
    [replace(TRAINED, arrived_trained=False), with_output(TRAINED, task=Task.REGRESSION, classes=0)],
    ids=["started untrained", "regression"],
)
async def test_a_tie_of_another_model_is_released(fleet: Fleet, card: ModelCard) -> None:
    await release(fleet, card)
    await compare(fleet, 0.9, 0.9)
    assert named(fleet.world) == [3]


@pytest.mark.long
async def test_an_uncompared_candidate_waits_for_a_promotion(fleet: Fleet) -> None:
    fleet.sites[0].compares = False
    await release(fleet, TRAINED)
    await fleet.rounds(3, comparison=None)
    assert named(fleet.world) == [2]
    assert list((await fleet.world.ask(Command.RELEASE_LIST)).result["waits"]) == ["promotion"]


class TyingEvaluator(Evaluator):
    """A validation set on which all versions tie. The harness's model cannot be run."""

    def evaluate_and_count(self, file: bytes, card: ModelCard, query: object) -> tuple[dict[str, float], None]:
        return {card.metric: RELEASE_SCORE, "loss": 0.5}, None


@pytest.mark.long_cases
@pytest.mark.parametrize(("classes", "released"), [(5, 3), (4, 2)])
async def test_a_tie_is_released_only_if_the_validation_set_has_all_classes(
    fleet: Fleet, classes: int, released: int
) -> None:
    data = Dataset(np.zeros((classes, 12), np.float32), np.arange(classes))
    fleet.world.coordinator.versions.evaluator = TyingEvaluator(DataConfig(), arrays=data)
    await release(fleet, TRAINED)
    await fleet.rounds(1)
    assert named(fleet.world) == [released]
    assert ("must score better" in await fleet.warnings()) == (released == 2)


@pytest.mark.long
async def test_a_custom_evaluator_is_not_assumed_to_have_all_classes(fleet: Fleet) -> None:
    judged_by(fleet.world, ScriptedEvaluator(0.9, 0.9))
    await release(fleet, TRAINED)
    await fleet.rounds(1)
    assert named(fleet.world) == [2]
    assert "on the validation set, and a model that can forget must score better" in await fleet.warnings()


@pytest.mark.parametrize(
    ("output", "targets", "expected"),
    [
        ({}, [0, 1, 2, 3, 4], True),
        ({}, [0, 1, 2, 3, 3], False),
        ({"ignore_class": 4}, [0, 1, 2, 3, 3], True),
        ({"task": Task.MULTI_LABEL}, [[1, 1, 0, 0, 0], [0, 1, 1, 1, 1]], True),
        ({"task": Task.MULTI_LABEL}, [[1, 1, 0, 0, 0], [0, 1, 1, 1, 0]], False),
    ],
)
def test_a_validation_set_has_all_classes_if_each_has_an_example(
    output: dict[str, Any], targets: list[Any], expected: bool
) -> None:
    data = Dataset(np.zeros((len(targets), 12), np.float32), np.array(targets))
    assert Evaluator(DataConfig(), arrays=data).has_all_classes(with_output(TRAINED, **output)) is expected


@pytest.mark.long_cases
@pytest.mark.parametrize("arrived_trained", [False, True])
@pytest.mark.parametrize("is_pinned", [False, True])
async def test_a_model_that_is_built_and_published_again_keeps_the_fleets_card(
    fleet: Fleet, arrived_trained: bool, is_pinned: bool
) -> None:
    world = fleet.world
    first = replace(TRAINED, arrived_trained=arrived_trained)
    await publish(world, first)
    digest = world.manifest().card.digest
    if is_pinned:
        pinned = replace(UNRESTRICTED_POLICY, other_cards=OtherCards.NONE, cards=(digest,))
        world.coordinator.context.verifier.policy = pinned
    await publish(world, replace(first, arrived_trained=not arrived_trained), seed=2)
    versions = world.coordinator.versions
    assert world.manifest().card.digest == digest
    assert versions.card(versions.recent[0]) == first


@pytest.mark.long_cases
@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("is_allowed_by_name", [False, True])
async def test_a_build_that_only_looks_trained_gets_the_pinned_card_unless_the_owners_allow_its_own(
    fleet: Fleet, is_first: bool, is_allowed_by_name: bool
) -> None:
    world = fleet.world
    untrained = replace(TRAINED, arrived_trained=False)
    allowed = [untrained, TRAINED] if is_allowed_by_name else [untrained]
    cards = tuple(publishable_card(card.encode()).ref.digest for card in allowed)
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, other_cards=OtherCards.NONE, cards=cards)
    if not is_first:
        await publish(world, untrained)
    await publish(world, TRAINED, seed=2)
    versions = world.coordinator.versions
    assert versions.card(versions.recent[0]) == allowed[-1]


@pytest.mark.long
@pytest.mark.parametrize("fleet_has_blends", [False, True])
@pytest.mark.parametrize("is_allowed_by_name", [False, True])
async def test_a_new_build_with_blends_gets_the_fleets_file_unless_the_owners_allow_its_card(
    fleet: Fleet, fleet_has_blends: bool, is_allowed_by_name: bool
) -> None:
    world = fleet.world
    first, second = (zoo.load("digits", seed) for seed in (1, 2))
    first, second = with_blends(first) if fleet_has_blends else first, with_blends(second)
    assert (await world.publish(first.save(world.directory))).error == ""
    if is_allowed_by_name:
        cards = (publishable_card(second.card.encode()).ref.digest,)
        world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, cards=cards)
    assert (await world.publish(second.save(world.directory))).error == ""
    versions = world.coordinator.versions
    expected = second if is_allowed_by_name else first
    assert versions.card(versions.recent[0]) == expected.card
    file = changed(expected, lambda _: read_weights(second.data, second.card.table))
    assert versions.recent[0].sha256 == hashlib.sha256(file).digest()
