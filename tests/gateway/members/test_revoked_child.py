"""Covers a parent that knows a revoked child by the certificate that signed its reports, not by its presence."""

from __future__ import annotations

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness

from fleetfed.gateway import events as ev
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.devices import DeviceSummary
from fleetfed.shared.wire.messages import DeviceCount, MemberState
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb
from tests.gateway.members.children import forwarded, send_count, send_list

CHILD = "shed"
ROW = DeviceSummary(id="d-1", site=CHILD, state=MemberState.READY)
SUCCESSOR_SERIAL = 12345


def revoke_child(gateway: GatewayHarness) -> None:
    serial = gateway.fleet.identity(CHILD, Role.GATEWAY, CHILD).certificate.serial
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.REVOKED), gateway.fleet.revocations(2, (serial,)))


@pytest.mark.parametrize("serial", [0, 999])
@pytest.mark.parametrize("hides_first", [False, True], ids=["stays", "clears its presence first"])
async def test_reports_of_a_revoked_child_stop_counting_whatever_its_presence_says(
    gateway: GatewayHarness, serial: int, hides_first: bool
) -> None:
    gateway.present(CHILD, kind=MemberKind.GATEWAY, serial=serial)
    send_count(gateway, CHILD, 1)
    send_list(gateway, CHILD, [ROW])
    count, listed = await forwarded(gateway)
    assert (count.devices, listed.devices) == (1, (ROW,))
    if hides_first:
        gateway.receiver.receive(gateway.site.up(MemberKind.GATEWAY, CHILD, Verb.STATE), b"")
    revoke_child(gateway)
    gateway.present(CHILD, kind=MemberKind.GATEWAY, serial=serial)
    count, listed = await forwarded(gateway)
    assert (count.devices, listed.devices) == (0, ())
    assert hides_first or not count.sites


@pytest.mark.parametrize("presence_first", [True, False])
async def test_retained_messages_of_a_revoked_child_do_not_make_it_a_member(
    gateway: GatewayHarness, presence_first: bool
) -> None:
    revoke_child(gateway)
    if presence_first:
        gateway.present(CHILD, kind=MemberKind.GATEWAY)
    send_count(gateway, CHILD, 1)
    if not presence_first:
        gateway.present(CHILD, kind=MemberKind.GATEWAY)
    await gateway.quiet()
    assert gateway.machine.members.state(MemberKind.GATEWAY, CHILD) is None


@pytest.mark.parametrize("revoked_at", [0, 1, 2], ids=["before its presence", "before its count", "after both"])
async def test_successor_with_the_same_id_counts_whenever_the_revocation_arrives(
    gateway: GatewayHarness, revoked_at: int
) -> None:
    gateway.present(CHILD, kind=MemberKind.GATEWAY)
    send_count(gateway, CHILD, 1)
    same_count = DeviceCount(site=CHILD, level=0, devices=1, ready=1, sleeping=0, lost=0)
    arrived = ev.DeviceCountArrived(member=CHILD, device_count=same_count, serial=SUCCESSOR_SERIAL)
    steps = [
        lambda: gateway.present(CHILD, kind=MemberKind.GATEWAY, serial=SUCCESSOR_SERIAL),
        lambda: gateway.executor.handle(arrived),
    ]
    steps.insert(revoked_at, lambda: revoke_child(gateway))
    for step in steps:
        step()
    # The broker delivers the predecessor's count again.
    send_count(gateway, CHILD, 7)
    count, _ = await forwarded(gateway)
    assert (count.ready, count.sites[0].state) == (1, MemberState.READY)
