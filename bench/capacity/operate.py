"""How long an operator waits for a command with 50,000 devices, compared with 500.

    python -m bench.capacity.operate [--devices 500 --devices 50000]

Each command runs as a process, so its time includes Python's start. The coordinator and Mosquitto are real, and the
gateways are made up as in `dashboard.py`. The devices are entries in the key directory's registry and ledger. They have
no identity directories, which no command reads. One device in a hundred is revoked along the way.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from bench.support.made_up_fleet import made_up_fleet
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.sdk.local.layout import COORDINATOR_ID, WATCHER_ID
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control import commands

REPEATS = 3


def register(keys: Path, devices: int, sites: list[str]) -> list[str]:
    """Issue one device, and copy its entries until there are ``devices``; return the ids of the copies."""
    keyring, ledger = Keyring.load(keys), keys / "tls" / "ledger.jsonl"
    (first,) = keyring.issue([NewMember(id="first", role=MemberRole.DEVICE, site=sites[0])], now=unix_ms())
    copies = [
        replace(first, serial=first.serial + number, id=f"sensor-{number:06}", site=sites[number % len(sites)])
        for number in range(1, devices)
    ]
    keyring._write((*keyring.members, *copies))
    line = json.loads(ledger.read_text().splitlines()[-1])
    with ledger.open("a") as file:
        file.writelines(json.dumps(line | {"issued": secrets.token_hex(19), "name": each.id}) + "\n" for each in copies)
    return [each.id for each in copies]


async def fleetfed(*arguments: object) -> None:
    command = [sys.executable, "-P", "-m", "fleetfed.cli", *map(str, arguments)]
    await asyncio.to_thread(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)


async def seconds(work: Callable[[int], Awaitable[object]], repeats: int = REPEATS) -> float:
    """Return the median duration of ``work``, which gets the number of the repetition."""
    found = []
    for number in range(repeats):
        began = time.monotonic()
        await work(number)
        found.append(time.monotonic() - began)
    return statistics.median(found)


async def measure(devices: int, root: Path) -> dict[str, float]:
    """Return seconds by task."""
    async with made_up_fleet(devices, root) as (fleet, port), ControlClient(fleet.operator(WATCHER_ID, port)) as client:
        keys, config = fleet.directory.keys, ("--config", fleet.directory.operator)
        sites = [place.site for place in fleet.topology.gateways]
        names = register(keys, devices, sites)

        async def all_listed() -> None:
            while (await client.ask(commands.ListDevices(limit=1), timeout=60)).matched < devices:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

        async def restart(_: int) -> None:
            await fleet.supervisor.kill(COORDINATOR_ID)
            await fleet.start_role(COORDINATOR_ID)
            await all_listed()

        def revoke(*members: str) -> Awaitable[None]:
            return fleetfed("revoke", *members, "--keys", keys, *config)

        await all_listed()
        issue, feed = ("keys", "issue", "--role", "device", "--site", sites[0], "--keys", keys), Feed(client)
        found = {
            "keys issue, one device": await seconds(lambda number: fleetfed(*issue, f"new-{number}")),
            "broker render": await seconds(lambda _: fleetfed("broker", "render", "--keys", keys, "--out", root)),
            "revoke, 1 % of the devices": await seconds(lambda _: revoke(*names[-devices // 100 :]), 1),
            "revoke, one more": await seconds(lambda number: revoke(names[number])),
            "fleet devices": await seconds(lambda _: fleetfed("fleet", "devices", *config)),
            "fleet devices --state lost": await seconds(
                lambda _: fleetfed("fleet", "devices", "--state", "lost", *config)
            ),
            "a refresh of the dashboard": await seconds(lambda _: feed.look()),
            "coordinator killed, until it lists all devices": await seconds(restart),
        }
        listed = await client.revocations()
        assert listed is not None
        assert len(listed.serials) == devices // 100 + REPEATS, "a revocation did not reach the coordinator"
        return found


def main() -> None:
    """Print a column for each size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, action="append", help="may be repeated; 500 and 50000 by default")
    sizes, found = parser.parse_args().devices or [500, 50_000], []
    for devices in sizes:
        with tempfile.TemporaryDirectory() as directory:
            found.append(asyncio.run(measure(devices, Path(directory) / "fleet")))
    print(f"{'seconds, by number of devices':<48}" + "".join(f"{devices:>10,}" for devices in sizes))
    for name in found[0]:
        print(f"{name:<48}" + "".join(f"{each[name]:>10.2f}" for each in found))


if __name__ == "__main__":
    main()
