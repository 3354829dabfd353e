"""A model file is a program: the coordinator checks it and runs it elsewhere before it publishes it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.hostile_models import crashing
from fleetfed_testing.small_models import write_model

from fleetfed.cloud_coordinator.coordinator.training import probe
from fleetfed.models import zoo
from fleetfed.models.builder import BuiltModel
from fleetfed.shared.model.card import file_fields
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, OtherCards
from fleetfed.shared.wire.messages import Command

GOOD = zoo.load("digits")
BAD = crashing(GOOD)
JUNK = bytes(len(GOOD.data))


@pytest.mark.parametrize(
    ("model", "seconds", "said"),
    [
        pytest.param(replace(BAD, card=GOOD.card), 300, "SHA-256 of the graph", id="under another file's card"),
        pytest.param(BAD, 300, "crashed the TFLite runtime", id="under its own card"),
        pytest.param(BAD, 0.001, "did not finish", id="too slow"),
        pytest.param(
            BuiltModel(data=JUNK, card=replace(GOOD.card, **file_fields(JUNK, GOOD.card.tensors))),
            300,
            "runtime cannot load the file",
            id="not a model",
        ),
    ],
)
@pytest.mark.long
async def test_model_that_fails_the_probe_is_not_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: BuiltModel, seconds: float, said: str
) -> None:
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_SECONDS", seconds)
    world, file = World(tmp_path, autostart=False), tmp_path / "new.tflite"
    file.write_bytes(model.data)
    file.with_suffix(".card").write_bytes(model.card.encode())
    assert said in (await world.publish(file)).detail
    assert world.manifest().version == 1
    await world.close()


async def test_no_manifest_names_a_card_that_the_policy_does_not_allow(tmp_path: Path) -> None:
    world = World(tmp_path, autostart=False)
    await world.publish(write_model(tmp_path, name="second"))
    await world.ask(Command.RELEASE_PROMOTE, version=2)
    world.coordinator.context.verifier.policy = replace(
        UNRESTRICTED_POLICY, other_cards=OtherCards.NONE, cards=(world.manifest().card.digest,)
    )
    for rejected in (
        await world.publish(write_model(tmp_path, name="third")),
        await world.ask(Command.RELEASE_PROMOTE, version=1),
    ):
        assert "keys policy allow-model" in rejected.detail
    coordinator = world.coordinator
    assert not coordinator.registry.releases.keep_allowed(
        coordinator.context.verifier.policy.allows_card
    ).rollback_target
    await world.ask(Command.RELEASE_ROLLBACK)
    coordinator.context.verifier.check_manifest(world.manifest())
    coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, other_cards=OtherCards.NONE, cards=(bytes(32),))
    assert (await world.ask(Command.ROUND_START)).error == "below_policy"
    await world.close()
