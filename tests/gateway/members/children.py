"""Signed reports of child gateways, and what their parent forwards."""

from __future__ import annotations

from collections.abc import Sequence

from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import opened

from fleetfed.shared.machine import TimerFired
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import DeviceCount
from fleetfed.shared.wire.topics import MemberKind, Verb


def send_count(parent: GatewayHarness, child: str, devices: int) -> None:
    count = DeviceCount(site=child, level=0, devices=devices, ready=devices, sleeping=0, lost=0)
    signed = parent.fleet.signer(child, Role.GATEWAY, child).sign(MessageKind.DEVICE_COUNT, count, now=parent.fleet.now)
    parent.receiver.receive(parent.site.up(MemberKind.GATEWAY, child, Verb.DEVICE_COUNT), signed.encode())


def send_list(parent: GatewayHarness, child: str, rows: Sequence[DeviceSummary]) -> None:
    devices = DeviceList(devices=tuple(rows))
    signed = parent.fleet.signer(child, Role.GATEWAY, child).sign(MessageKind.DEVICES, devices, now=parent.fleet.now)
    parent.receiver.receive(parent.site.up(MemberKind.GATEWAY, child, Verb.DEVICES), signed.encode())


async def forwarded(parent: GatewayHarness) -> tuple[DeviceCount, DeviceList]:
    """Let the parent send what is due, and return its last device count and device list."""
    await parent.quiet()
    parent.fleet.now += 60_000
    parent.executor.handle(TimerFired())
    await parent.quiet()
    count = parent.above.on(parent.upstream.up(MemberKind.GATEWAY, parent.name, Verb.DEVICE_COUNT))[-1]
    devices = parent.above.on(parent.upstream.up(MemberKind.GATEWAY, parent.name, Verb.DEVICES))[-1]
    return opened(count, DeviceCount), opened(devices, DeviceList)
