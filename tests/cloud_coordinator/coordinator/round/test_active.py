"""The open round keeps its secret only as long as it needs it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Command, Outcome
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, secure_settings


def traces(directory: Path, secret: bytes) -> list[str]:
    """Files of the state directory that hold the secret."""
    return [path.name for path in directory.rglob("*") if path.is_file() and secret in path.read_bytes()]


@pytest.mark.long_cases
@pytest.mark.parametrize("outcome", [Outcome.COMMITTED, Outcome.ABORTED])
async def test_round_secret_is_wiped_from_disk_when_the_round_ends(worlds: Any, outcome: Outcome) -> None:
    world = worlds(fleet=SignedFleet(policy=UNRESTRICTED_POLICY), rounds=secure_settings(rounds=1))
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await world.join(gateway)
    assert world.coordinator.active.updates is not None
    assert world.coordinator.active.updates.secret is not None
    secret = world.coordinator.active.updates.secret.encode()
    assert traces(world.directory, secret)
    if outcome is Outcome.COMMITTED:
        await world.run_round(gateway)
    else:
        await world.ask(Command.ROUND_ABORT, reason="test")
    assert world.store.round(1).outcome == outcome
    assert traces(world.directory, secret) == []
    assert world.coordinator.active.updates.secret is None


class _Interrupted(CoordinatorStore):
    """Dies between the end of a round and the emptying of the log."""

    armed = False

    def wipe(self) -> bool:
        if self.armed:
            raise KeyboardInterrupt
        return super().wipe()


@pytest.mark.long
async def test_round_secret_left_by_a_crash_is_wiped_at_next_start(worlds: Any, tmp_path: Path) -> None:
    world = worlds(fleet=SignedFleet(policy=UNRESTRICTED_POLICY), store=_Interrupted)
    await world.join(ScriptedGateway(world.fleet, "g", DEVICES))
    secret = world.coordinator.active.updates.secret.encode()
    _Interrupted.armed = True
    with pytest.raises(KeyboardInterrupt):
        await world.ask(Command.ROUND_ABORT, reason="test")
    _Interrupted.armed = False
    assert traces(world.directory, secret)
    # A copy, as closing this connection would empty the log.
    shutil.copytree(world.directory, tmp_path / "after")
    after = World(tmp_path / "after", fleet=world.fleet, rounds=secure_settings())
    aborted = after.store.round(1)
    assert aborted is not None
    assert aborted.outcome == "aborted"
    assert traces(after.directory, secret) == []
    await after.close()
