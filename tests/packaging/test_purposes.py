"""Covers the registration of purposes: a role that lacks one would fail only when an operator asks for it."""

from __future__ import annotations

from pathlib import Path
from typing import get_args, get_type_hints

from fleetfed_testing.coordinator_harness import World

from fleetfed.device.purposes.jobs import QUERY_WORK
from fleetfed.shared.aggregate.answers import ANSWER_FORMATS
from fleetfed.shared.wire.messages import ModelPurpose, Purpose


async def test_every_purpose_of_a_plan_is_registered_in_every_role(tmp_path: Path) -> None:
    kinds = {get_args(get_type_hints(each)["kind"])[0]: each for each in get_args(Purpose)}
    queries = {kind for kind, each in kinds.items() if not issubclass(each, ModelPurpose)}
    world = World(tmp_path)
    await world.close()
    assert world.coordinator.rounds.purposes.keys() == kinds.keys()
    assert ANSWER_FORMATS.keys() == QUERY_WORK.keys() == queries
