"""Covers every form of the coordinator's status: once a device list is counted, no status reads a device again."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.control.factory import command_handler
from fleetfed.cloud_coordinator.coordinator.control.json_feed import JsonFeed
from fleetfed.cloud_coordinator.coordinator.monitoring import add_metrics
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import Command, MemberState


def one_device_per_state(site: str, now: int) -> DeviceList:
    devices = [DeviceSummary(id=f"{site}-{state}", site=site, state=state, since=now) for state in MemberState]
    return DeviceList(devices=tuple(devices))


def count_reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count how often any field of a listed device is read from now on, by site."""
    reads = Counter[str]()

    def read(device: DeviceSummary, name: str) -> Any:
        reads[object.__getattribute__(device, "site")] += 1
        return object.__getattribute__(device, name)

    monkeypatch.setattr(DeviceSummary, "__getattribute__", read)
    return reads


async def report_every_status(world: World) -> None:
    for command in (Command.ROUND_STATUS, Command.FLEET_LIST, Command.RELEASE_LIST):
        assert not (await world.ask(command)).error
    world.coordinator.status.publish()
    add_metrics(Samples(MetricSource.COORDINATOR), world.coordinator)
    handler = command_handler(world.coordinator)
    JsonFeed(handler.context, handler.dispatcher.status, handler.dispatcher.releases).publish()


@pytest.fixture
async def busy(tmp_path: Path) -> AsyncIterator[World]:
    """A coordinator with two sites, an open secure round, and a replaced, an active and a canary release."""
    world = World(tmp_path, autostart=False)
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    south = ScriptedGateway(world.fleet, "south", ["d", "e", "f"])
    await world.join(north, south)
    await world.ask(Command.RELEASE_HOLD, held=1)
    await world.ask(Command.ROUND_START, rounds=3, aggregation={"mode": "secure", "minimum_cohort": 3})
    for _ in range(2):
        await world.run_round(north, south)
    for site in ("north", "south"):
        world.coordinator.fleet.update_devices(site, one_device_per_state(site, world.clock.now))
    assert not (await world.ask(Command.RELEASE_PROMOTE, version=2)).error
    assert not (await world.ask(Command.RELEASE_PROMOTE, version=3, site="south")).error
    # A status checks the devices' reports only for a release whose trial is over.
    registry = world.coordinator.registry
    judged = tuple(replace(record, judged=True) for record in registry.releases.records)
    registry.change_releases(replace(registry.releases, records=judged))
    await report_every_status(world)
    yield world
    await world.close()


@pytest.mark.long
async def test_a_status_reads_no_device_while_only_time_passes(busy: World, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = count_reads(monkeypatch)
    busy.clock.now += 60_000
    await report_every_status(busy)
    assert not reads


@pytest.mark.long
async def test_a_status_after_a_new_list_reads_no_other_list(busy: World, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = count_reads(monkeypatch)
    busy.coordinator.fleet.update_devices("south", one_device_per_state("south", busy.clock.now))
    await report_every_status(busy)
    assert reads.keys() == {"south"}


async def test_the_status_file_and_the_metrics_read_no_device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(tmp_path, start=False)
    runtime = Runtime(world.config, identity=world.identity)
    runtime.coordinator.fleet.update_devices("north", one_device_per_state("north", 0))
    reads = count_reads(monkeypatch)
    runtime.status()
    runtime.collect()
    await runtime.close()
    assert not reads
