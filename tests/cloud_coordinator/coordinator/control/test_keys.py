"""The commands that deliver revocation lists."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cli.round import status_line
from fleetfed.cloud_coordinator.coordinator.shared_state import REVOCATIONS_DOCUMENT
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import StorageError
from fleetfed.shared.trust.certificates import Role, issue
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, Held, Revocations, Status
from fleetfed.shared.wire.topics import Broadcast, Verb
from tests.cloud_coordinator.coordinator.retained import state


@pytest.mark.long
async def test_revocation_list_is_published_and_survives_restart(world: World) -> None:
    authority = world.fleet.signer("authority", Role.AUTHORITY, "_")

    def signed(version: int) -> bytes:
        body = Revocations(version=version, serials=(77,))
        return authority.sign(MessageKind.REVOCATIONS, body, now=world.clock.now).encode()

    assert (await world.ask(Command.KEYS_REVOKE, revocations=signed(5))).result == {"version": 5, "revoked": 1}
    assert world.topics.broadcast(Broadcast.REVOKED) in world.sent.retained
    assert (await world.ask(Command.KEYS_REVOKE, revocations=signed(4))).error == "older_list"
    by_operator = world.fleet.signer("op", Role.OPERATOR, "_").sign(
        MessageKind.REVOCATIONS, Revocations(version=9), now=world.clock.now
    )
    assert (await world.ask(Command.KEYS_REVOKE, revocations=by_operator.encode())).error == "not_the_authoritys"
    await world.restart()
    assert world.coordinator.context.verifier.revocations.version == 5


@pytest.mark.long
async def test_full_fleet_rounds_continue_after_revocation_and_restart(world: World, north: ScriptedGateway) -> None:
    await world.hear("north", Verb.DEVICE_COUNT, north.device_count(now=world.clock.now, ready=2))
    await world.ask(Command.ROUND_START)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["state"], status["devices_ready"], status["devices_needed"]) == ("waiting", 2, 3)
    assert status["waiting_for"] == "devices: 2 of 3 are ready or asleep (start_when = 3)"
    await world.hear("north", Verb.DEVICES, north.listed(now=world.clock.now, problem="data_unfit"))
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert "; not ready: data_unfit (3), see `fleetfed fleet devices" in status["waiting_for"]
    assert status["devices_not_ready"] == {"data_unfit": 3}
    body = Revocations(version=1, serials=(77,))
    revoked = world.fleet.signer("authority", Role.AUTHORITY, "_").sign(
        MessageKind.REVOCATIONS, body, now=world.clock.now
    )
    await world.ask(Command.KEYS_REVOKE, revocations=revoked.encode())
    # The same list once more takes nobody away.
    await world.ask(Command.KEYS_REVOKE, revocations=revoked.encode())
    assert state(world) is State.WAITING
    await world.restart()
    await world.hear("north", Verb.STATE, north.presence())
    left = north.devices[:2]
    await world.hear("north", Verb.DEVICE_COUNT, north.device_count(now=world.clock.now, ready=1, devices=2))
    await world.pass_time(1_000)
    published, _ = world.opened(Status, world.sent.retained[world.topics.broadcast(Broadcast.STATUS)])
    assert published.waiting_for == "devices: 1 of 2 are ready or asleep (start_when = 3, minus 1 revoked or absent)"
    assert status_line(published).endswith(f"; waiting for {published.waiting_for}")
    await world.join(ScriptedGateway(world.fleet, "north", left))
    assert state(world) is State.COLLECTING
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["waiting_for"], status["awaited"]) == ("", "north, at most 14 min 59 s more")


async def test_hubs_revocation_list_is_rejected_as_a_command_from_a_gateway_and_in_the_database(world: World) -> None:
    body = Revocations(version=2, serials=tuple(range(1000)))
    hub = world.fleet.signer("enroller", Role.ENROLLER, "_")
    signed = hub.sign(MessageKind.REVOCATIONS, body, now=world.clock.now).encode()
    assert (await world.ask(Command.KEYS_REVOKE, revocations=signed)).error == "not_the_authoritys"
    held = Held(topic=world.topics.broadcast(Broadcast.REVOKED), payload=signed)
    await world.hear("north", Verb.HELD, codec.encode(held))
    await world.restart()
    assert not world.coordinator.context.verifier.has_list
    with world.store.transaction():
        world.store.put_document(REVOCATIONS_DOCUMENT, signed)
    with pytest.raises(StorageError, match="not the authority's"):
        await world.restart()


@pytest.mark.long
async def test_coordinator_signs_its_manifest_again_with_an_extended_certificate(world: World) -> None:
    own = replace(world.identity.certificate, not_after=world.identity.certificate.not_after + 1)
    world.identity = replace(world.identity, certificate=own, encoded_certificate=issue(own, world.fleet.authority))
    world._signer = world.identity.signer(sequence=lambda: 1000, randomness=world.fleet.randomness)
    await world.restart()
    assert world.identity.encoded_certificate in (world.store.document("manifest") or b"")


async def test_every_response_names_the_revocation_list(world: World) -> None:
    assert (await world.ask(Command.ROUND_STATUS)).revocations == 0
    await world.ask(Command.KEYS_REVOKE, revocations=world.fleet.revocations(3, (777,)))
    assert (await world.ask(Command.ROUND_STATUS)).revocations == 3
    assert (await world.ask(Command.MODEL_SHOW, version=99)).revocations == 3
