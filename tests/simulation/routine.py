"""A fleet with default settings whose devices follow daily routines. An operator starts one round at each midnight."""

from __future__ import annotations

import asyncio
import heapq
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

from fleetfed_testing.small_models import write_model
from fleetfed_testing.trust_repository import save_online_keys

from fleetfed.cloud_coordinator.coordinator import runtime
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, ModelConfig
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.participation.readiness import Condition, Readiness
from fleetfed.device.round.state_machine import DeviceState
from fleetfed.gateway.config import GatewayConfig
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.system import health
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.messages import Command
from tests.simulation.loop import START
from tests.simulation.members import CoordinatorProcess, DeviceProcess, GatewayProcess
from tests.simulation.network import Network
from tests.simulation.world import CLOUD, World

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000

Routine = Callable[[int, random.Random], Sequence[tuple[int, str]]]
"""Returns a device's changes on a day: milliseconds since midnight, and ``on``, ``off``, ``rest`` or ``ready``."""


def always(day: int, rng: random.Random) -> Sequence[tuple[int, str]]:
    return ()


def vehicle(day: int, rng: random.Random) -> Sequence[tuple[int, str]]:
    start = rng.randrange(5 * HOUR, 20 * HOUR)
    return (0, "off"), (start, "on"), (start + 2 * HOUR, "off")


def window(hour: int) -> Routine:
    """Return the routine of a device that may train for eight hours from this one."""
    return lambda _day, _rng: ((hour * HOUR, "ready"), ((hour + 8) % 24 * HOUR, "rest"))


@dataclass
class SiteReport:
    """Each device's counted updates, the days on which the site's sum counted, and its finished trainings."""

    counted: Counter[str]
    days: set[int] = field(default_factory=set)
    trainings: int = 0


@dataclass
class Report:
    """The sites, the number of rounds, the longest training time in a plan, and the hours that each round took."""

    sites: dict[str, SiteReport]
    rounds: int = 0
    seconds: float = 0.0
    hours: list[float] = field(default_factory=list)


class _RoutineWorld(World):
    def __init__(self, homes: Mapping[str, str], rng: random.Random) -> None:
        super().__init__()
        self.network = Network(lambda _port, _message: None, self.loop.clock)
        self.homes, self.rng = homes, rng
        self.agenda: list[tuple[int, str, str]] = []
        self.report = Report({site: SiteReport(Counter()) for site in homes.values()})
        for name, site in homes.items():
            self.report.sites[site].counted[name] = 0
        self._jobs: dict[str, tuple[object, int]] = {}

    def _make_members(self) -> None:
        # Status files and periodic checks would otherwise take most of the time.
        self._stack.enter_context(mock.patch.object(runtime, "_CLOCK_CHECK_INTERVAL_SECONDS", HOUR / 1000))
        self._stack.enter_context(mock.patch.object(health, "HEARTBEAT_SECONDS", HOUR / 1000))
        self._stack.enter_context(mock.patch.object(runtime, "watch_log", _never))
        # The ledger knows only the fleets of `setting`.
        self._stack.enter_context(mock.patch.object(self.ledger, "unmasking"))
        fleet, root, outside = self.fleet, self.root, (self.loop, self.network)
        broker = Endpoint(host="localhost", port=CLOUD, tls=False)
        fleet.identity("c-main", Role.COORDINATOR, "_").save(root / "c-main")
        save_online_keys(root / "c-main")
        model = ModelConfig(file=write_model(root / "model"))
        config = CoordinatorConfig(identity=root / "c-main", state=root / "state", broker=broker, model=model)
        self.coordinator = CoordinatorProcess("c-main", *outside, config)
        self.gateways, self.devices = {}, {}
        for site in self.report.sites:
            gateway = GatewayConfig(identity=root / site, state=root / site / "state", broker=broker)
            self.gateways[site] = GatewayProcess(site, *outside, gateway, fleet.identity(site, Role.GATEWAY, site))
        for name, site in self.homes.items():
            endpoint = DeviceEndpoint(host="localhost", port=CLOUD, tls=False)
            device = DeviceConfig(identity=root / name, state=root / name / "state", broker=endpoint)
            self.devices[name] = DeviceProcess(name, *outside, device, fleet.identity(name, Role.DEVICE, site))
        self.members = {"c-main": self.coordinator, **self.gateways, **self.devices}

    def run_until(self, end: int) -> None:
        while self.loop.now < end:
            self.deliver_all(self.rng)
            for name, device in self.devices.items():
                if device.alive and device.worker.job and device.machine.state is not DeviceState.TRAINING:
                    # Checks of the data and of releases are jobs too.
                    device.train()
                if (
                    device.alive
                    and device.machine.state is DeviceState.TRAINING
                    and (job := device.worker.job)
                    and job is not self._jobs.get(name, (None,))[0]
                ):
                    assert device.machine.plan is not None
                    limit = device.machine.plan.seconds
                    self.report.seconds = max(self.report.seconds, limit)
                    done = self.loop.now + min(self.rng.randrange(MINUTE, 3 * MINUTE), round(1000 * limit) or DAY)
                    self._jobs[name] = job, done
                    heapq.heappush(self.agenda, (done, name, "trained"))
            due = min(end, self.next_event() or end, self.agenda[0][0] if self.agenda else end)
            self.pass_time(max(0, due - self.loop.now))
            while self.agenda and self.agenda[0][0] <= self.loop.now:
                self._change(*heapq.heappop(self.agenda))
                self.settle()

    def _change(self, at: int, name: str, change: str) -> None:
        device = self.devices[name]
        if change == "on":
            self.start(name)
        elif device.runtime is None:
            return
        elif change == "off":
            device.crash()
        elif change != "trained":
            device.runtime._queue.put(Readiness(Condition.HOURS if change == "rest" else None))
        elif device.worker.job is self._jobs[name][0] and at == self._jobs[name][1]:
            self.report.sites[self.homes[name]].trainings += 1
            device.train()

    def restart_servers(self) -> None:
        """Cut the power of the gateways, and of a broker without persistence."""
        for gateway in self.gateways.values():
            gateway.crash()
        self.network.broker(CLOUD).crash(lose=True)
        for name in self.gateways:
            self.start(name)
        self.settle()

    def count(self, day: int) -> None:
        store = self.coordinator.coordinator.context.store
        for record in sorted(store.rounds(limit=100), key=lambda each: each.number):
            if record.closed and record.number > self.report.rounds:
                self.report.rounds = record.number
                self.report.hours.append((record.closed - record.opened) / HOUR)
                for exchange in store.exchanges(record.number) if record.participants else ():
                    for member in exchange.contributors:
                        self.report.sites[member.site].days.add(day)
                        self.report.sites[member.site].counted[member.device] += 1


def live(
    sites: Mapping[str, Sequence[Routine]], *, days: int, seed: int = 0, outages: bool = False, **settings: Any
) -> Report:
    """Install the fleet on day 0, and run a round with these ``settings`` on each further day.

    With ``outages``, the broker and the gateways lose power before each round, and again at noon.
    """
    devices = [(site, routine) for site, routines in sites.items() for routine in routines]
    named = {f"{site}-{number}": (site, routine) for number, (site, routine) in enumerate(devices, 1)}
    rng = random.Random(seed)
    world = _RoutineWorld({name: site for name, (site, _) in named.items()}, random.Random(seed))
    with world:
        for day in range(days + 1):
            midnight = START + day * DAY
            for name, (_, routine) in named.items():
                for at, change in routine(day, rng):
                    heapq.heappush(world.agenda, (midnight + at, name, change))
            if day:
                world.ask(Command.ROUND_START, rounds=1, **settings)
            for at in (12 * HOUR, DAY - 10 * MINUTE) if outages else ():
                world.run_until(midnight + at)
                world.restart_servers()
            world.run_until(midnight + DAY)
            world.count(day)
    return world.report


async def _never(*_: object) -> None:
    await asyncio.Event().wait()
