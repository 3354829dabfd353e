"""A real coordinator and broker, with made-up gateways that each report their devices once."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator
from pathlib import Path

from bench.support.noise_model import write_model
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import COORDINATOR_ID, FLEET_NAME, FleetDirectory, Settings
from fleetfed.sdk.local.topology import GatewaySpec
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.mqtt.session import Session
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.version import software_version
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import DeviceCount, MemberState, Presence
from fleetfed.shared.wire.topics import CLOUD_SITE, MemberKind, SiteTopics, Verb

SITE = 420
"""Devices of a site."""
TROUBLE = 0.01
TOPICS = SiteTopics(FLEET_NAME, CLOUD_SITE)


def devices_of(site: str, count: int, now: int) -> DeviceList:
    """A site's devices after a round."""
    rng = random.Random(site)
    rows = []
    for number in range(count):
        ill = rng.random() < TROUBLE
        rows.append(
            DeviceSummary(
                id=f"{site}-{number:04}",
                site=site,
                state=MemberState.LOST if ill else MemberState.READY,
                since=now - rng.randrange(10**8),
                software=software_version("device"),
                heard=now - rng.randrange(60_000),
                labels={"class": rng.choice(("pi4", "pi5")), "line": str(rng.randrange(20))},
                round=1,
                version=1,
                outcome=DeviceOutcome.SILENT if ill else DeviceOutcome.ACCEPTED,
            )
        )
    return DeviceList(at=now, devices=tuple(rows))


async def speak(place: GatewaySpec, count: int, identities: Path, port: int) -> None:
    """Say what a gateway would, and go without its will."""
    directory, now = identities / place.id, unix_ms()
    identity = Identity.load(directory)
    numbers = iter(range(1, 10))
    signer: Signer = identity.signer(sequence=lambda: next(numbers), randomness=random.Random(place.id).randbytes)
    listed = devices_of(place.site, count, now)
    lost = sum(device.state is MemberState.LOST for device in listed.devices)
    device_count = DeviceCount(
        site=place.site, level=0, devices=count, ready=count - lost, sleeping=0, lost=lost, model_version=1
    )
    presence = Presence(state=MemberState.READY, session=1, since=now, software=software_version("gateway"))
    said = {
        Verb.STATE: codec.encode(presence),
        Verb.DEVICE_COUNT: signer.sign(MessageKind.DEVICE_COUNT, device_count, now=now).encode(),
        Verb.DEVICES: signer.sign(MessageKind.DEVICES, listed, now=now).encode(),
    }
    endpoint = Endpoint(host=layout.LOOPBACK_HOST, port=port)
    session = Session(endpoint.connection(client_id=place.id, identity=directory, session_expiry=0))
    running = asyncio.create_task(session.run())
    await session.wait_connected()
    for verb, payload in said.items():
        await session.publish(TOPICS.up(MemberKind.GATEWAY, place.id, verb), payload, retain=True)
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


@contextlib.asynccontextmanager
async def made_up_fleet(devices: int, root: Path) -> AsyncIterator[tuple[FleetProcesses, int]]:
    """Run Mosquitto and a coordinator whose gateways have reported; yield the processes and the broker's port."""
    sites = -(-devices // SITE)
    tree = dataclasses.replace(topology.build_topology(devices=sites, gateways=sites, tiers=1), devices=())
    directory = FleetDirectory(root)
    directory.prepare()
    fleet = FleetProcesses(directory, tree, broker="mosquitto")
    async with stop_on_exit(fleet):
        port = await fleet.start_broker(layout.make_keys(directory, tree, now=unix_ms()))
        write_model(directory.path / "model.tflite", 100_000)
        settings = Settings(
            model=directory.path / "model.tflite", validation=None, data={}, rounds={}, tables={"autostart": False}
        )
        layout.write_roles(directory, tree, settings, port=port)
        await fleet.start_role(COORDINATOR_ID)
        each, more = divmod(devices, sites)
        for number, place in enumerate(tree.gateways):
            await speak(place, each + (number < more), directory.keys / "identities", port)
        yield fleet, port
