"""What a model and an update cost on a slow link: real processes, plain rounds, TLS, a throttling relay.

One member is behind the link. A device or a gateway downloads a model of 2.18 MB and then uploads about 100 KB, its
update or its site's sum. An operator exports the model and publishes it again. Bytes are all that the link carried in
that direction; the time includes connecting. The link needs the payload's bytes at its rate, plus one round trip.

    python -m bench.traffic.slow_link --kbits 128 --kbits 32 --member device --member gateway --broker mosquitto

All combinations run at the same time. At 32 kbit/s that takes 10 minutes, 20 for an operator, and almost no processor.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from fleetfed_testing.slow_link import SlowLink

from bench import ROOT
from bench.support.noise_model import write_model
from fleetfed.cloud_coordinator.authority.keys.policy import first_policy
from fleetfed.sdk.client.control import DEFAULT_TIMEOUT_SECONDS, ControlClient
from fleetfed.sdk.client.models import fetch_model, upload_model
from fleetfed.sdk.client.pages import ask_rounds
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.messages import Command

MAX_BYTES, MAX_TIME = 1.15, 1.25
DELAY = 0.3
PARAMETERS, OTHER_BYTES = 135_000, 1_680_000
"""Make a file of 2.18 MB as it is published, and an update of 100 KB."""


class Measurement:
    """One member behind one link."""

    def __init__(self, member: str, broker: str, kbits: int, directory: Path) -> None:
        self.name = f"{member:8} {broker:9} {kbits:3} kbit/s"
        self.member = member
        self.link = SlowLink(rate=kbits * 125, delay=DELAY)
        self.tree = topology.build_topology(devices=1, gateways=1, tiers=1)
        self.cloud, self.site = (
            FleetProcesses(layout.FleetDirectory(directory / name), self.tree, broker=broker)
            for name in ("cloud", "site")
        )
        self.directory = self.cloud.directory
        self.model = self.directory.path / "model.tflite"
        self.device, self.gateway = self.tree.devices[0].id, self.tree.gateways[0].id
        self.update_bytes = 0
        self.passed = True

    async def run(self) -> bool:
        """Print the figures; return whether they are within the limits."""
        self.directory.prepare()
        self.site.directory.prepare()
        try:
            port = await self.start()
            async with ControlClient(self.cloud.operator(layout.WATCHER_ID, port), timeout=120) as client:
                await client.request(Command.MODEL_SHOW)
                size = len(make_publishable(self.model.read_bytes()).data)
                await (self.export_and_publish(size) if self.member == "operator" else self.train(client, size))
        finally:
            await self.cloud.stop()
            await self.site.stop()
            await self.link.close()
            self.directory.release()
            self.site.directory.release()
        return self.passed

    async def start(self) -> int:
        """Start the brokers, the link and the coordinator; return the port of the coordinator's broker."""
        # The site has one device, so that the link carries one update. A secure round would need a cohort.
        keyring = layout.make_keys(self.directory, self.tree, now=unix_ms(), policy=first_policy(allow_plain=True))
        port = near = await self.cloud.start_broker(keyring)
        behind = {"host": layout.LOOPBACK_HOST, "port": await self.link.open(port)}
        gateway = {}
        if self.member == "gateway":
            near = await self.site.start_broker(keyring)
            gateway = {"broker": {"host": layout.LOOPBACK_HOST, "port": near}, "upstream": {"broker": behind}}
        write_model(self.model, PARAMETERS, header=OTHER_BYTES)
        own = behind if self.member == "device" else {"host": layout.LOOPBACK_HOST, "port": near}
        settings = layout.Settings(
            model=self.model,
            validation=None,
            data={self.device: {}},
            rounds={"mode": "plain", "rounds": 1},
            tables={"autostart": False},
            gateway=gateway,
            device={"trainer": "bench.support.noop_device:factory", "broker": own},
        )
        layout.write_roles(self.directory, self.tree, settings, port=port)
        await self.cloud.start_role(layout.COORDINATOR_ID)
        await until(lambda: self.directory.status(layout.COORDINATOR_ID).get("model_version"))
        return port

    async def train(self, client: ControlClient, size: int) -> None:
        for name in (self.gateway, self.device):
            await self.cloud.start_role(name)
        await until(lambda: self.link.connections)
        async with self.transfer("model", "down", lambda: size):
            await until(lambda: self.directory.status(self.device).get("model_version"))
        await client.request(Command.ROUND_START)
        # The transfer begins when the member hands over more than presence and acknowledgements.
        before = self.link.carried["up"]
        await until(lambda: self.link.offered["up"] - self.link.carried["up"] > 4000)
        async with self.transfer("update", "up", lambda: self.update_bytes, before=before):
            await until(lambda: self.directory.status(layout.COORDINATOR_ID)["model_version"] > 1)
            (row,) = await ask_rounds(client, limit=1)
            self.update_bytes = row.update_bytes

    async def export_and_publish(self, size: int) -> None:
        config = self.cloud.operator(layout.OPERATOR_ID, self.link.port)
        async with self.transfer("model", "down", lambda: size):
            fetched = await fetch_model(config, timeout=DEFAULT_TIMEOUT_SECONDS)
        async with self.transfer("model", "up", lambda: size), ControlClient(config) as client:
            await upload_model(client, fetched.data, fetched.card, timeout=120)

    @contextlib.asynccontextmanager
    async def transfer(
        self, what: str, direction: str, size: Callable[[], int], *, before: int | None = None
    ) -> AsyncIterator[None]:
        """Measure the block, and print the result."""
        link, began = self.link, time.monotonic()
        before = link.carried[direction] if before is None else before
        yield
        seconds = time.monotonic() - began
        # Copies that nobody waits for count too.
        await until(lambda: link.offered[direction] == link.carried[direction])
        carried, needed = link.carried[direction] - before, size() / link.rate + 2 * DELAY
        self.passed &= carried <= MAX_BYTES * size() and seconds <= MAX_TIME * needed
        print(
            f"{self.name}  {what:6} {direction:4} {size():9,} bytes: {carried / size():.2f} times the bytes "
            f"(limit {MAX_BYTES}), {seconds:5.1f} s = {seconds / needed:.2f} times the time (limit {MAX_TIME}), "
            f"{link.connections} connections",
            flush=True,
        )


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - other processes write the files
        await asyncio.sleep(0.05)


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kbits", type=int, action="append", help="default: 128 and 32")
    parser.add_argument("--member", choices=("device", "gateway", "operator"), action="append", help="default: device")
    parser.add_argument("--broker", choices=("embedded", "mosquitto"), action="append", help="default: embedded")
    parser.add_argument("--dir", type=Path, help="keep the fleets and their logs here")
    options = parser.parse_args()
    os.environ["PYTHONPATH"] = str(ROOT)
    cases = itertools.product(options.member or ["device"], options.broker or ["embedded"], options.kbits or [128, 32])
    with tempfile.TemporaryDirectory() as temporary:
        directory = options.dir or Path(temporary)
        runs = (Measurement(*case, directory / "-".join(map(str, case))).run() for case in cases)
        return 0 if all(await asyncio.gather(*runs)) else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
