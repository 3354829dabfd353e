"""A fleet of real processes that Prometheus scrapes, and the faults that its alerts are for."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import pytest

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.models import zoo
from fleetfed.sdk.data import datasets
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.wire.messages import Command
from fleetfed_testing.local_fleet import LocalFleet
from fleetfed_testing.prometheus import ALERTS, Prometheus, hurried, prometheus
from fleetfed_testing.proxies import Proxy
from fleetfed_testing.scraping import scrape
from fleetfed_testing.trainers import BEHAVIOR
from fleetfed_testing.waiting import PATIENCE

SPEEDUP: Final = 120.0
"""Durations in the alert rules are divided by this: half an hour becomes 15 s."""
SHORTEST: Final = 3.0
"""No duration in the rules gets shorter than this, in seconds: three scrapes."""


@contextlib.asynccontextmanager
async def monitored(fleet: LocalFleet, *names: str) -> AsyncIterator[Prometheus]:
    """Run a Prometheus that scrapes the fleet, or only the named processes."""
    if names:
        fleet.fleet.listens = {name: fleet.fleet.listens[name] for name in names}
    rules = hurried(ALERTS.read_text(), factor=SPEEDUP, least=SHORTEST)
    async with prometheus(fleet.directory.path / "prometheus", fleet.targets, rules) as found:
        yield found


def instance(fleet: LocalFleet, name: str) -> dict[str, str]:
    """Return the label that Prometheus gives to a process."""
    return {"instance": fleet.fleet.listens[name]}


def digits(fleet: LocalFleet) -> None:
    """Give the fleet a model that can be evaluated, and the coordinator validation data."""
    ready = zoo.load("digits")
    fleet.model = fleet.directory.path / "digits.tflite"
    fleet.model.write_bytes(ready.data)
    fleet.model.with_suffix(".card").write_bytes(ready.card.encode())
    fleet.card = ready.card
    validation = fleet.directory.path / "validation.npz"
    datasets.load("digits", datasets.PartitionConfig(devices=1)).validation.save(validation)
    fleet.settings = dataclasses.replace(fleet.settings, model=fleet.model, validation=validation)


def set_behavior(fleet: LocalFleet, behavior: str, *names: str) -> None:
    """Choose how devices, by default all, train from now on; empty for well.

    See `fleetfed_testing.trainers.Misbehaving`.
    """
    for directory in [fleet.directory.role(name) for name in names] or [fleet.directory.path]:
        if behavior:
            (directory / BEHAVIOR).write_text(behavior)
        else:
            (directory / BEHAVIOR).unlink()


def connect_through(fleet: LocalFleet, name: str, port: int) -> None:
    """Let a member reach the broker through another port, and reconnect fast."""
    path = fleet.directory.config(name)
    text = path.read_text().replace(f"port = {fleet.port}", f"port = {port}").replace("_cap = 2.0", "_cap = 0.2")
    path.write_text(text)


async def reissue(fleet: LocalFleet, keyring: Keyring, name: str, *, days: int) -> None:
    """Revoke a gateway's certificate, issue one that is valid for ``days``, and restart the gateway with it."""
    (before,) = (each for each in keyring.members if each.id == name and not each.revoked)
    keyring.revoke([name], now=unix_ms())
    shutil.rmtree(keyring.identity_directory(name))
    member = NewMember(id=name, role=before.role, site=before.site, upstream=before.upstream, days=days)
    update_trust(keyring, keyring.issue([member], now=unix_ms()), now=unix_ms())
    await fleet.kill(name)
    await fleet.start_again(name)


async def publish(fleet: LocalFleet, *, days: int, seconds: int = 0) -> None:
    """Sign the trust metadata again as the owners do, valid for ``days``, and publish it."""
    owners = Owners(fleet.directory.keys / "trust")
    owners.stage_targets(now=unix_ms() + 1000 * seconds, days=days)
    assert owners.sign() == []
    await fleet.ask(Command.KEYS_PUBLISH, bundle=owners.bundle())


@contextlib.contextmanager
def small_disk(path: Path) -> Iterator[Path]:
    """Mount a file system of 16 MB at ``path``."""
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", str(path)], capture_output=True, check=False
    )
    if made.returncode:
        pytest.skip(f"no file system can be mounted here: {made.stderr.decode().strip()}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


async def break_connection(fleet: LocalFleet, name: str, line: Proxy, *, times: int) -> None:
    """Break a gateway's connection ``times`` times, each time after it has reconnected."""
    port = int(fleet.fleet.listens[name].rpartition(":")[2])

    def connects() -> float:
        return scrape(port).value("fleetfed_connects_total", side="site") or 0

    before = connects()
    for number in range(1, times + 1):
        line.cut()
        async with asyncio.timeout(PATIENCE):
            while await asyncio.to_thread(connects) < before + number:  # noqa: ASYNC110 - only a scrape tells
                await asyncio.sleep(0.05)
