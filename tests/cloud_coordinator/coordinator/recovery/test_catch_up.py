"""A restored coordinator takes from the fleet only what it can verify."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.signed_fleet import T0

from fleetfed.shared.control.states import State
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Outcome, Revocations, RoundEnd
from fleetfed.shared.wire.topics import Broadcast
from tests.cloud_coordinator.coordinator.recovery.restored import Start, returns, train


async def test_catch_up_accepts_only_the_coordinators_own_signature(start: Start) -> None:
    world = start("own")
    await train(world, 0)
    end, manifest = RoundEnd(round=99, plan=bytes(32), outcome=Outcome.ABORTED), replace(world.manifest(), version=99)
    for role, name in ((Role.GATEWAY, "north"), (Role.COORDINATOR, "stolen"), (Role.COORDINATOR, "coordinator")):
        signer = world.fleet.signer(name, role, "_")
        assert (world.coordinator.machine.last_round, world.state()) == (1, State.COLLECTING)
        await returns(world, Broadcast.MODEL, signer.sign(MessageKind.MANIFEST, manifest, now=T0).encode())
        assert bool(world.coordinator.lag.behind) == (name == "coordinator")
        await returns(world, Broadcast.PLAN, signer.sign(MessageKind.ROUND_END, end, now=T0, round=99).encode())
    await world.restart()
    assert (world.coordinator.machine.last_round, world.state()) == (99, State.PAUSED)
    assert "round settings since the backup" in world.coordinator.status.current().waiting_for


async def test_a_revocation_since_the_backup_stays_active(start: Start) -> None:
    world = start("own")
    listed = Revocations(version=3, serials=(777,))
    signed = world.fleet.signer("authority", Role.AUTHORITY, "_").sign(MessageKind.REVOCATIONS, listed, now=T0)
    await returns(world, Broadcast.REVOKED, signed.encode())
    await world.restart()
    assert world.coordinator.context.verifier.revocations == listed


async def test_an_invalid_anchor_in_the_retained_status_is_counted_and_logged(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    world = start("only")
    coordinator = world.coordinator
    status = coordinator.context.signer.sign(
        MessageKind.STATUS, replace(coordinator.status.current(), audit="junk"), now=coordinator.context.clock()
    )
    await coordinator.make_catch_up().message(world.topics.broadcast(Broadcast.STATUS), status.encode())
    assert coordinator.context.rejected.snapshot() == {"bad_signature": 1}
    assert "rejected the audit log's anchor" in caplog.text
