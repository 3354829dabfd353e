"""Kill the broker of a site of 5,000 devices in the middle of a round, and start it again.

    python -m bench.reliability.reconnect [--devices 5000] [--outage 5]

The coordinator, the gateway and the broker are processes with default settings, but for a fixed time budget. Each
device has its own certificate and the MQTT session of a real device, with its backoff. The devices are those of
`load_devices.py` and share two processes, so their TLS handshakes compete with the broker for the processor. A device
sends its update within `TRAINING` seconds of the plan. The first round is undisturbed, for comparison. In the second,
the broker is killed when a third of the updates have a receipt.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import functools
import gc
import logging
import multiprocessing
import random
import resource
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from unittest import mock

from bench.support.load_devices import Crew, SimulatedDevice, Workers
from bench.support.noise_model import write_model
from bench.support.process_usage import cpu_seconds, peak_megabytes
from fleetfed.device.incoming.bulletin import BulletinReader
from fleetfed.device.round.state_machine import FIRST_RESEND_INTERVAL_MS
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID, FLEET_NAME
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control import commands
from fleetfed.shared.control.replies import history_of
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.mqtt.errors import SessionLostError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.session import Session
from fleetfed.shared.mqtt.tls import client_context
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.bulletin import MessageCache
from fleetfed.shared.wire.messages import Command, MemberState, Presence
from fleetfed.shared.wire.selection import is_selected
from fleetfed.shared.wire.topics import DEVICE_BROADCASTS, Broadcast, MemberKind, SiteTopics, Verb

SITE, GATEWAY = "north", "g-north"
TOPICS = SiteTopics(FLEET_NAME, SITE)
SIZES = (5481, 609)
TRAINING = 10.0
PROCESSES = 2
PORT = 18883
"""The broker's port. It is not an ephemeral one, which a device could get as its own while the broker is down."""


class Device:
    """Connects, announces itself and repeats its update when a real device does.

    Args:
        counts: shared by the devices of a process: sessions that are ``connected``, updates ``sent`` and ``accepted``.
    """

    def __init__(self, simulated: SimulatedDevice, port: int, counts: Counter[str]) -> None:
        self._simulated, self._counts = simulated, counts
        self._state = TOPICS.up(MemberKind.DEVICE, simulated.id, Verb.STATE)
        self._presence = Presence(state=MemberState.LOST, session=random.getrandbits(62))
        self._heard, self._repeat = asyncio.Event(), False
        self._bulletin = BulletinReader(self, TOPICS, MessageCache())
        self._requests: set[asyncio.Task[None]] = set()
        self.session = Session(
            Endpoint(host=layout.LOOPBACK_HOST, port=port).connection(
                client_id=simulated.id, identity=simulated.directory
            ),
            subscriptions=[*map(TOPICS.broadcast, DEVICE_BROADCASTS), TOPICS.all_down(MemberKind.DEVICE, simulated.id)],
            on_connect=self._on_connect,
            on_message=self._on_message,
            on_disconnect=self._on_disconnect,
            will=WillMessage(topic=self._state, payload=codec.encode(self._presence), qos=1, retain=True),
        )

    def subscribe(self, *filters: str) -> None:
        self._request(self.session.subscribe, filters)

    def unsubscribe(self, *filters: str) -> None:
        self._request(self.session.unsubscribe, filters)

    def _request(self, call: Callable[[Sequence[str]], Awaitable[None]], filters: Sequence[str]) -> None:
        async def request() -> None:
            with contextlib.suppress(SessionLostError):
                await call(filters)

        self._requests.add(task := asyncio.create_task(request()))
        task.add_done_callback(self._requests.discard)

    async def _on_connect(self) -> None:
        self._bulletin.deliver_again()
        self._counts["connected"] += 1
        self._announce()

    async def _on_disconnect(self, reason: str) -> None:
        self._counts["connected"] -= 1

    def _announce(self) -> None:
        ready = dataclasses.replace(self._presence, state=MemberState.READY, since=unix_ms())
        self.session.retain(self._state, codec.encode(ready))
        self._repeat = True
        self._heard.set()

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        for name, message in self._bulletin.receive(topic, payload, unix_ms()):
            self._simulated.hear(name, memoryview(message))
        self._heard.set()
        live = topic == TOPICS.broadcast(Broadcast.NODE) and not retained
        if live and codec.decode(Presence, payload, limit=len(payload)).state is MemberState.READY:
            self._announce()

    async def answer_plans(self) -> None:
        device = self._simulated
        while True:
            while not device.can_sign:
                self._heard.clear()
                await self._heard.wait()
            assert device.plan is not None
            signed = device.plan.plan
            if not is_selected(signed.hash, device.id, signed.plan.eligibility.fraction):
                device.signed = signed.hash
                continue
            self._counts["selected"] += 1
            await asyncio.sleep(random.uniform(0, TRAINING))
            device.sign()
            # `read_receipts` asserts that the update was not rejected. A late one just is not counted here.
            with contextlib.suppress(AssertionError):
                await self._deliver()
                self._counts["accepted"] += 1

    async def _deliver(self) -> None:
        device, self._repeat = self._simulated, True
        assert device.sending is not None
        while not device.read_receipts():
            self._heard.clear()
            if self._repeat:
                self._repeat = False
                with contextlib.suppress(SessionLostError):
                    for frame in device.sending.frames:
                        await self.session.publish(device.topic, frame)
            try:
                await asyncio.wait_for(self._heard.wait(), FIRST_RESEND_INTERVAL_MS / 1000)
            except TimeoutError:
                self._repeat = True


def simulate(crew: Crew, port: int, pipe: Connection) -> None:
    """Run some of the devices, and answer each message on the pipe with their counts."""
    logging.disable(logging.WARNING)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # Real devices do not share a garbage collector, which would stop thousands of sessions at once.
    gc.disable()
    # Reading its TLS files for every attempt costs a device little, but 5,000 would take the broker's processor.
    mock.patch("fleetfed.shared.mqtt.network.client_context", functools.cache(client_context)).start()
    mock.patch("fleetfed.shared.mqtt.diagnosis.find_local_problem", return_value="").start()

    async def run() -> None:
        counts = Counter[str]()
        # A session diagnoses a failed attempt in a thread, for seconds. It must not wait for those of other devices.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(crew.members)))
        asyncio.get_running_loop().add_reader(pipe, lambda: pipe.send(pipe.recv() or counts))
        async with asyncio.TaskGroup() as group:
            for number, simulated in enumerate(Workers(crew, pipe).devices):
                device = Device(simulated, port, counts)
                group.create_task(device.session.run())
                group.create_task(device.answer_plans())
                if number % 20 == 0:
                    await device.session.wait_connected()

    asyncio.run(run())


async def measure(options: argparse.Namespace, fleet: FleetProcesses, port: int, pipes: list[Connection]) -> bool:
    """Print a line for each round; return whether all devices came back, and all selected ones were counted."""

    def counts() -> Counter[str]:
        for pipe in pipes:
            pipe.send(None)
        return sum((pipe.recv() for pipe in pipes), Counter[str]())

    async def until(condition: Callable[[Counter[str]], bool]) -> None:
        async with asyncio.timeout(900):
            while not condition(await asyncio.to_thread(counts)):  # noqa: ASYNC110 - other processes count
                await asyncio.sleep(0.2)

    async def all_ready(client: ControlClient) -> None:
        await until(lambda now: now["connected"] == options.devices)
        while (await client.ask(commands.ListGateways())).devices_ready < options.devices:  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async def restart(client: ControlClient, before: Counter[str]) -> None:
        await until(lambda now: 3 * (now - before)["accepted"] > before["accepted"])
        command = fleet.supervisor._running[BROKER_ID].command
        await fleet.supervisor.kill(BROKER_ID)
        await asyncio.sleep(options.outage)
        began, gateway = time.monotonic(), cpu_seconds(fleet.supervisor.pid(GATEWAY))
        broker = (await fleet.supervisor.start(BROKER_ID, command)).process.pid
        await all_ready(client)
        print(
            f"  all devices were connected and ready {time.monotonic() - began:.0f} s after the broker's start. Until "
            f"then, the broker used {cpu_seconds(broker):.1f} s of processor time and {peak_megabytes(broker):.0f} MB, "
            f"and the gateway {cpu_seconds(fleet.supervisor.pid(GATEWAY)) - gateway:.1f} s",
            flush=True,
        )

    passed = True
    async with ControlClient(fleet.operator(layout.OPERATOR_ID, port), timeout=600) as client:
        await all_ready(client)
        for number in (1, 2):
            before = counts()
            await client.request(Command.ROUND_START)
            if number == 2:
                await restart(client, before)
            async for status in client.watch():
                if (rows := history_of(status)) and rows[-1].round == number:
                    break
            row, selected = rows[-1], (counts() - before)["selected"]
            passed &= row.outcome == "committed" and row.contributors == selected
            print(f"round {number}: {row.outcome} in {row.seconds:.0f} s", end="")
            print(f" with {row.contributors} of {selected} selected devices", flush=True)
    return passed


async def run(options: argparse.Namespace, root: Path) -> bool:
    tree, directory = topology.build_topology(devices=options.devices, gateways=1, tiers=1), layout.FleetDirectory(root)
    directory.prepare()
    # Syncing the files of 5,000 identities would take a minute.
    with mock.patch("os.fsync"):
        keyring = layout.make_keys(directory, tree, now=unix_ms())
    members, tree = [(place.id, 100) for place in tree.devices], dataclasses.replace(tree, devices=())
    fleet, model = FleetProcesses(directory, tree, broker="mosquitto"), root / "model.tflite"
    write_model(model, sum(SIZES))
    # A time budget lets a quorum close the round without the devices that are late.
    rounds = {"rounds": 1, "training": {"seconds": 1.5 * TRAINING}}
    settings = layout.Settings(model=model, validation=None, data={}, rounds=rounds, tables={"autostart": False})
    async with stop_on_exit(fleet), contextlib.AsyncExitStack() as stack:
        with mock.patch.object(layout, "free_port", return_value=PORT):
            port, pipes = await fleet.start_broker(keyring), []
        layout.write_roles(directory, tree, settings, port=port)
        for path in map(directory.config, (COORDINATOR_ID, GATEWAY)):
            # Local fleets reconnect sooner than the default.
            path.write_text(path.read_text().replace("reconnect_cap = ", "# "))
        await fleet.start_roles()
        for number in range(PROCESSES):
            own, (ours, theirs) = tuple(members[number::PROCESSES]), multiprocessing.Pipe()
            crew = Crew(FLEET_NAME, SITE, own, directory.keys / "identities", SIZES, root / f"crew-{number}")
            process = multiprocessing.get_context("spawn").Process(target=simulate, args=(crew, port, theirs))
            process.start()
            stack.callback(process.kill)
            theirs.close()
            pipes.append(ours)
        return await measure(options, fleet, port, pipes)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=5000)
    parser.add_argument("--outage", type=float, default=5.0, help="seconds without a broker")
    parser.add_argument("--dir", type=Path, help="keep the fleet and its logs here")
    options = parser.parse_args()
    print(f"{options.devices:,} devices, Mosquitto down for {options.outage:g} s", flush=True)
    with tempfile.TemporaryDirectory() as temporary:
        return 0 if asyncio.run(run(options, (options.dir or Path(temporary) / "fleet").absolute())) else 1


if __name__ == "__main__":
    sys.exit(main())
