"""Covers a gateway that is rolled back while the fleet uses a field that it must understand."""

from __future__ import annotations

import asyncio

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.newer_data import signed_with_limit
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import PATIENCE

from fleetfed.gateway.storage.journal import fact_rows
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.topics import Broadcast


async def test_unknown_open_round_is_discarded_and_its_number_is_not_accepted_again(gateway: GatewayHarness) -> None:
    _, plan_hash = gateway.open_round(5)
    await gateway.quiet()
    plan = signed_with_limit(gateway.journal.fact("plan") or b"", gateway.fleet.coordinator)
    gateway.journal.write(fact_rows("plan", plan))
    await gateway.crash()
    await gateway.start()
    stored = gateway.journal.load()
    assert (stored.record, stored.previous.hash, list(stored.counted.values())) == (None, plan_hash, [5])
    gateway.open_round(4)
    assert gateway.machine.round is None
    gateway.open_round(6)
    assert gateway.round().record.plan.round == 6


async def test_unknown_manifest_still_keeps_older_versions_out(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    (gateway.state / "relay/manifest.bin").write_bytes(signed_with_limit(fleet.manifest(3), fleet.coordinator))
    await gateway.crash()
    await gateway.start()
    assert gateway.relay.manifest is None
    with pytest.raises(RemoteProtocolError, match="replayed"):
        gateway.relay.offer(fleet.model(2)[0], fleet.manifest(2))
    gateway.relay.offer(fleet.model(3)[0], fleet.manifest(3))


@pytest.mark.parametrize("is_corrupt", [False, True], ids=["unknown field", "corrupt body"])
async def test_unreadable_revocation_list_holds_back_plans_until_one_as_new_arrives(
    gateway: GatewayHarness, is_corrupt: bool
) -> None:
    fleet, path, topic = gateway.fleet, gateway.state / "revoked.bin", gateway.upstream.broadcast(Broadcast.REVOKED)
    listed, authority = fleet.revocations(3, (77,)), fleet.signer("authority", Role.AUTHORITY, "_")
    path.write_bytes(listed[:-1] if is_corrupt else signed_with_limit(listed, authority))
    assert gateway.receiver.load_revocations(path, b"") == b""
    gateway.open_round()
    gateway.receiver.receive(topic, fleet.revocations(2, ()))
    assert (gateway.machine.round, gateway.rejections.snapshot()["replayed"]) == (None, 1)
    assert "cannot be read" in gateway.verifier.list_problem
    gateway.receiver.receive(topic, listed)
    assert (gateway.round().record.plan.round, gateway.verifier.list_problem) == (1, "")


async def test_revocation_list_of_an_earlier_fleet_holds_back_nothing(gateway: GatewayHarness) -> None:
    path = gateway.state / "revoked.bin"
    path.write_bytes(SignedFleet(name="earlier").revocations(3, ()))
    assert gateway.receiver.load_revocations(path, b"") == b""
    gateway.open_round()
    assert gateway.round().record.plan.round == 1


@pytest.mark.parametrize(("stored", "invited"), [(0, 3), (2, 3), (3, 2)])
async def test_gateway_keeps_the_newer_of_its_stored_and_its_invited_revocation_list(
    gateway: GatewayHarness, stored: int, invited: int
) -> None:
    lists = {2: gateway.fleet.revocations(2, ()), 3: gateway.fleet.revocations(3, (77,))}
    path = gateway.state / "revoked.bin"
    if stored:
        path.write_bytes(lists[stored])
    assert gateway.receiver.load_revocations(path, lists[invited]) == path.read_bytes() == lists[3]
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), lists[2])
    assert gateway.rejections.snapshot() == {"replayed": 1}
    assert gateway.verifier.is_revoked(77)


async def test_gateway_returns_its_revocation_list_to_a_coordinator_whose_timestamp_names_none(
    gateway: GatewayHarness,
) -> None:
    listed = gateway.fleet.revocations(3, (77,))
    gateway.receiver.load_revocations(gateway.state / "revoked.bin", listed)
    sender = asyncio.create_task(gateway.held.run())
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.TRUST), gateway.fleet.identity("d-1").bundle)
    assert listed in await asyncio.wait_for(gateway.returned.get(), PATIENCE)
    sender.cancel()
