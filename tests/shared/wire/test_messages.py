"""The rules that plans and presence messages carry; `test_codec` covers their encoding."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.wire.messages import MemberState, Optimizer, Presence, Training, TrainingFor

PLAN = SignedFleet().plan()[0]


@pytest.mark.parametrize(("examples", "weight"), [(0, 1), (40, 40), (101, 100)])
def test_a_weight_is_between_1_and_the_cap(examples: int, weight: int) -> None:
    assert PLAN.train.weight_of(examples) == weight


def test_first_matching_training_override_applies_including_zero_values() -> None:
    usual = Training(epochs=3, max_steps=50)
    overrides = (TrainingFor(labels={"a": "1", "b": "1"}, max_steps=0), TrainingFor(labels={"a": "1"}, epochs=1))
    plan = changed_plan(PLAN, training=usual, training_for=overrides)
    assert plan.train.training_of({"a": "1", "b": "1", "c": "1"}) == replace(usual, max_steps=0)
    assert plan.train.training_of({"a": "1", "b": "2"}) == replace(usual, epochs=1)
    assert plan.train.training_of({"b": "1"}) == usual


def test_only_adamw_decays_weights_by_default() -> None:
    assert [each for each in Optimizer if Training(optimizer=each).decay] == [Optimizer.ADAMW]
    assert Training(optimizer=Optimizer.ADAMW, weight_decay=0.5).decay == 0.5


@pytest.mark.parametrize(
    ("changes", "stale"), [({}, False), ({"connection": 3}, False), ({"connection": 1}, True), ({"session": 8}, True)]
)
def test_a_will_is_stale_if_its_connection_was_replaced(changes: dict[str, Any], stale: bool) -> None:
    last = Presence(state=MemberState.READY, session=7, connection=2)
    will = replace(last, state=MemberState.LOST, **changes)
    assert will.is_stale_will(last) is stale
    assert not will.is_stale_will(None)
    assert not replace(last, **changes).is_stale_will(last)


def test_presence_is_outdated_after_its_certificate_expires() -> None:
    presence = Presence(state=MemberState.SLEEPING, session=1, until=100)
    assert (presence.is_outdated(100), presence.is_outdated(101)) == (False, True)
    assert not replace(presence, until=0).is_outdated(101)
    assert not replace(presence, state=MemberState.LOST).is_outdated(101)
