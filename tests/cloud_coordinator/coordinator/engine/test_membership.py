"""Rounds wait only for gateways that are present and valid."""

from __future__ import annotations

import pytest

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.plain_round import Open, _revoke


async def test_retained_presence_with_expired_certificate_is_ignored(round_: Open) -> None:
    world = round_.world
    for until, there in ((world.clock.now, True), (world.clock.now - 1, False)):
        said = Presence(state=MemberState.READY, session=7, until=until)
        await world.hear("north", Verb.STATE, codec.encode(said))
        assert ("north" in world.coordinator.fleet.summary().gateways) is there


@pytest.mark.long
async def test_a_revoked_gateway_is_neither_waited_for_nor_counted(round_: Open) -> None:
    world = round_.world
    assert world.coordinator.machine.round is not None
    retained = round_.north.presence(), round_.north.device_count(now=world.clock.now)
    await _revoke(round_, "north")
    for _ in range(2):
        assert world.coordinator.machine.fleet.gateways == {"south"}
        assert world.coordinator.machine.fleet.devices == len(round_.south.devices)
        # Its open round is the others' alone.
        assert "north" in world.coordinator.machine.fleet.stopped
        # The broker rejects its last word, so that this is what it goes on retaining.
        await world.restart()
        await world.join(round_.south)
        await world.hear("north", Verb.STATE, retained[0])
        await world.hear("north", Verb.DEVICE_COUNT, retained[1])


async def test_stale_last_will_does_not_mark_a_gateway_lost(round_: Open) -> None:
    from fleetfed.shared.wire.messages import MemberState

    await round_.world.hear("north", Verb.STATE, round_.north.presence(session=2))
    await round_.world.hear("north", Verb.STATE, round_.north.presence(MemberState.LOST, session=1))
    assert "north" in round_.world.coordinator.machine.fleet.gateways
    await round_.world.hear("north", Verb.STATE, round_.north.presence(MemberState.LOST, session=2))
    assert "north" not in round_.world.coordinator.machine.fleet.gateways
