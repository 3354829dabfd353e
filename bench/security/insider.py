"""What others notice while one device with a valid certificate attacks Mosquitto.

    python -m bench.security.insider [--seconds 5] [--only NAME]

The broker has the limits and the access list that FleetFed renders. Meanwhile another device sends its gateway a
small message every 20 ms, and the gateway publishes one to all. Shown is how long either took, how long a device takes
to connect at the end ("inf": it cannot), and what the attack cost the broker. The attacker is a process of its own on
the same machine, so that "nothing" shows what a busy core alone does.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import multiprocessing
import ssl
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from fleetfed_testing.mosquitto import MosquittoProcess
from fleetfed_testing.mqtt.packets import Publish, Subscribe, Subscription, WillMessage

from bench.support.process_usage import cpu_seconds, peak_megabytes
from fleetfed.broker.config import BrokerConfig, BrokerLimits
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.render import render_acl
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb
from tests.broker.certificates import Authority
from tests.broker.rawclient import RawClient

NORTH = SiteTopics("demo", "north")
EVIL, GOOD, GATEWAY = "d-evil", "d-good", "g-north"
KB = 1024
CONNECTIONS = 200
PATIENCE = 10.0
"""Seconds after which an answer counts as lost."""


@dataclass(frozen=True)
class Attacker:
    """What an attack works with: a port, and the device's own certificate."""

    port: int
    tls: ssl.SSLContext

    async def connect(self, **options: object) -> RawClient:
        return await RawClient.connect(self.port, EVIL, tls=self.tls, **options)  # type: ignore[arg-type]


async def nothing(evil: Attacker) -> None:
    """Compute only."""
    while True:
        sum(range(100_000))
        await asyncio.sleep(0)


async def subscribe(evil: Attacker) -> None:
    """Subscribe to everything as often as one packet allows."""
    client = await evil.connect()
    await client.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="#"),) * 32_000))
    await client.read()


async def flood(evil: Attacker) -> None:
    """Send tiny messages at full speed."""
    client = await evil.connect()
    packets = [Publish(topic=NORTH.up(MemberKind.DEVICE, EVIL, Verb.TELEMETRY), payload=b"x")] * 1000
    while True:
        await client.send(*packets)


async def retain(evil: Attacker) -> None:
    """Keep large messages on topics of one's own."""
    client = await evil.connect()
    for number in range(1_000_000):
        topic = f"{NORTH.root}/d/{EVIL}/up/x{number}"
        await client.send(Publish(topic=topic, payload=bytes(100 * KB), retain=True))


async def sleep(evil: Attacker) -> None:
    """Subscribe to all broadcasts and never read."""
    client = await evil.connect()
    await client.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter=f"{NORTH.root}/b/#", qos=1),)))
    await asyncio.sleep(3600)


async def reconnect(evil: Attacker) -> None:
    """Connect with a large will, and die, at full speed."""
    will = WillMessage(topic=NORTH.up(MemberKind.DEVICE, EVIL, Verb.STATE), payload=bytes(60 * KB), qos=1, retain=True)
    while True:
        with contextlib.suppress(OSError, EOFError):
            (await evil.connect(will=will)).abort()


async def occupy(evil: Attacker) -> None:
    """Open more connections than the broker has places, and say nothing."""
    opened = []
    while True:
        with contextlib.suppress(OSError):
            opened.append(await asyncio.open_connection("127.0.0.1", evil.port))
        await asyncio.sleep(0.001)


ATTACKS: dict[str, Callable[[Attacker], Awaitable[None]]] = {
    each.__name__: each for each in (nothing, subscribe, flood, retain, sleep, reconnect, occupy)
}


def attack(name: str, port: int, files: tuple[str, str, str]) -> None:
    """The attacker's process."""
    with contextlib.suppress(OSError, EOFError, asyncio.IncompleteReadError):
        asyncio.run(ATTACKS[name](Attacker(port, context(files))))  # type: ignore[arg-type]


def context(files: tuple[str, str, str]) -> ssl.SSLContext:
    """A client's TLS settings."""
    made = ssl.create_default_context(cafile=files[0])
    made.load_cert_chain(files[1], files[2])
    return made


async def timed(work: Awaitable[object]) -> float:
    """Milliseconds that something took; infinity if it failed."""
    started = time.perf_counter()
    try:
        await asyncio.wait_for(work, PATIENCE)
    except (TimeoutError, OSError, EOFError):
        return float("inf")
    return (time.perf_counter() - started) * 1000


Certificates = dict[str, tuple[str, str, str]]
"""Authority, certificate and key of each member, as paths."""


async def watch(port: int, certificates: Certificates, seconds: float) -> dict[str, list[float]]:
    """What a gateway and another device notice."""
    found: dict[str, list[float]] = {"device to gateway": [], "broadcast": [], "connect": []}
    node = await RawClient.connect(port, GATEWAY, tls=context(certificates[GATEWAY]))
    device = await RawClient.connect(port, GOOD, tls=context(certificates[GOOD]))
    await node.subscribe(NORTH.all_up(MemberKind.DEVICE, Verb.UPDATE))
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        update = Publish(topic=NORTH.up(MemberKind.DEVICE, GOOD, Verb.UPDATE), payload=b"x")
        await device.send(update)
        found["device to gateway"].append(await timed(node.expect(Publish)))
        plan = node.publish(NORTH.broadcast(Broadcast.PLAN), bytes(100 * KB), retain=True)
        found["broadcast"].append(await timed(plan))
        await asyncio.sleep(0.02)
    found["connect"].append(await timed(RawClient.connect(port, GOOD, tls=context(certificates[GOOD]))))
    return found


async def measure(
    name: str,
    config: BrokerConfig,
    directory: Path,
    certificates: Certificates,
    seconds: float,
) -> str:
    """Start a broker, attack it, and return a line of the table."""
    async with contextlib.AsyncExitStack() as stack:
        mosquitto = MosquittoProcess(config, directory / name)
        await mosquitto.start()
        stack.push_async_callback(mosquitto.stop)
        port, pid = mosquitto.port, mosquitto.pid or 0
        before = cpu_seconds(pid)
        attacker = multiprocessing.get_context("spawn").Process(target=attack, args=(name, port, certificates[EVIL]))
        watching = asyncio.create_task(watch(port, certificates, seconds + 2))
        await asyncio.sleep(0.5)
        attacker.start()
        found = await watching
        cpu, memory = cpu_seconds(pid) - before, peak_megabytes(pid)
        attacker.kill()
        attacker.join()
    times = "".join(f"{statistics.median(each):8.1f}{max(each):8.0f}" for each in list(found.values())[:2])
    return f"{name:11}{times}{found['connect'][0]:10.0f}{cpu:9.1f}{memory:9.0f}"


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(description="One device against its broker.")
    parser.add_argument("--seconds", type=float, default=5, help="of each attack (5)")
    parser.add_argument("--only", choices=ATTACKS, help="one attack")
    options = parser.parse_args()
    print(f"{'':11}{'device to gateway':>16}{'broadcast, ms':>16}{'connect':>10}{'broker':>9}{'peak':>9}")
    print(f"{'attack':11}{'median':>8}{'max':>8}{'median':>8}{'max':>8}{'ms':>10}{'CPU s':>9}{'MB':>9}")
    with tempfile.TemporaryDirectory(prefix="fleetfed-insider-") as name:
        directory = Path(name)
        authority = Authority(directory / "pki")
        members = {each: BrokerMember(MemberKind.DEVICE, "north") for each in (EVIL, GOOD)}
        acl = directory / "acl"
        acl.write_text(render_acl(Inventory(fleet="demo", sites={"north": GATEWAY}, members=members)))
        config = BrokerConfig(
            tls=authority.server_files(), acl_file=acl, limits=BrokerLimits(max_connections=CONNECTIONS)
        )
        certificates = {}
        for who in (EVIL, GOOD, GATEWAY):
            cert, key = authority.issue(who)
            certificates[who] = (str(authority.ca), str(cert), str(key))
        for each in ATTACKS if options.only is None else (options.only,):
            print(asyncio.run(measure(each, config, directory, certificates, options.seconds)), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
