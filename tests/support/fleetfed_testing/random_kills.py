"""Kill processes of a real fleet at random, and check what each device was told about its updates."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.policy import DEFAULT_MINIMUM_COHORT
from fleetfed.shared.wire.messages import Command
from fleetfed_testing.local_fleet import Engine, LocalFleet, prepared

ROUNDS: Final = {
    "interval": 1.0,
    "deadline": 15.0,
    "expires": 30.0,
    "start_when": 1,
    "stop_at_divergence": False,
}
SMALL_COHORT: Final = {"cohort_cap": 20}
PRIVATE: Final = {
    "mechanism": "devices",
    "honest": 2,
    "noise_multiplier": 40.0,
    "participations": 500,
    "clip": 1.0,
    "epsilon": 8.0,
}
"""The two tasks of a run with ``two_tasks``: both are masked, and the second is also private."""
_DOWN: Final = (0.0, 4.0)
"""Shortest and longest time in seconds until a killed process is started again."""
_LOST: Final = 0.3
"""Fraction of the broker's crashes in which it also loses its disk."""
_PATIENCE: Final = 120.0
"""Seconds after the last kill within which every device must have its results."""


_Rows = dict[tuple[str, int], dict[str, Any]]
"""The last status of each round at each device, by device and round."""


@dataclass
class CrashReport:
    """The results of a run with random kills.

    Attributes:
        kills: number of kills, by role.
        rounds, versions: how many the coordinator has.
        by_task: the versions of each task.
        made: number of updates that devices made.
        accepted: number of updates for which devices have a receipt.
        counted: number of updates in a version.
        told: number of updates whose devices know the right result.
        not_counted: accepted updates that are in no version, by the reason that the device has.
        wrong: one line for each update whose device has no result, or a wrong one.
    """

    kills: Counter[str] = field(default_factory=Counter)
    rounds: int = 0
    versions: int = 0
    by_task: dict[str, int] = field(default_factory=dict)
    made: int = 0
    accepted: int = 0
    counted: int = 0
    told: int = 0
    not_counted: Counter[str] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)


async def run(
    directory: Path,
    *,
    seconds: float,
    devices: int = 12,
    gateways: int = 2,
    tiers: int = 1,
    cohort: int = DEFAULT_MINIMUM_COHORT,
    pause: float = 5.0,
    seed: int = 0,
    engine: Engine | None = None,
    two_tasks: bool = False,
    say: Callable[[str], None] = lambda _: None,
) -> CrashReport:
    """Run a fleet for ``seconds``, kill a process every ``pause`` seconds on average, then check all results.

    Args:
        directory: an empty directory for everything that the fleet writes.
        seconds: how long processes are killed; the end takes up to two minutes more.
        devices, gateways, tiers: as for ``fleetfed demo``.
        cohort: the fewest devices in a sum.
        pause: mean seconds between two kills.
        seed: decides which process is killed, and for how long.
        engine: the broker; None for the embedded one.
        two_tasks: whether to add a differentially private task. The report adds them up.
        say: called with a line of progress every minute.
    """
    shape = {"devices": devices, "gateways": gateways, "tiers": tiers, "cohort": cohort}
    report, rounds = CrashReport(), ROUNDS | SMALL_COHORT if two_tasks else ROUNDS
    async with prepared(directory, trainer="slow", rounds=rounds, engine=engine, **shape) as fleet:
        fleet.settings.tables.update(autostart=True, storage={"keep_rounds": 100_000})
        if two_tasks:
            fleet.add_task("private", privacy=PRIVATE)
            fleet.settings.tables["tasks"]["private"]["autostart"] = True
        rows = {task: _Rows({}) for task in (fleet, *fleet.tasks.values())}
        fleet.lay_out()
        for role in _roles(fleet):
            for name in role:
                await fleet.start_again(name)
        reading = asyncio.gather(*(_read_statuses(*each) for each in rows.items()))
        await _kill_at_random(fleet, report, seconds=seconds, pause=pause, rng=random.Random(seed), say=say)
        for task, own in rows.items():
            await task.connect()
            # On a slow machine, a short run of kills can end before the first round does.
            await task.until(lambda status: status.version > 1)
            await task.ask(Command.ROUND_PAUSE)
            paused = await task.until(lambda status: status.state == "paused")
            await _all_told(own, paused.history[-1])
        reading.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await reading
    for task, own in rows.items():
        _compare(task, report, own)
    return report


def _roles(fleet: LocalFleet) -> list[list[str]]:
    gateways = [gateway.id for gateway in fleet.tree.gateways]
    return [[BROKER_ID], [COORDINATOR_ID], gateways, fleet.devices]


async def _kill_at_random(
    fleet: LocalFleet,
    report: CrashReport,
    *,
    seconds: float,
    pause: float,
    rng: random.Random,
    say: Callable[[str], None],
) -> None:
    roles = _roles(fleet)
    end, shown = time.monotonic() + seconds, time.monotonic()
    dead: set[str] = set()
    failed = fleet.fleet.supervisor.failed

    async def die(name: str) -> None:
        await fleet.kill(name)
        await asyncio.sleep(rng.uniform(*_DOWN))
        if name == BROKER_ID and rng.random() < _LOST:
            fleet.forget_broker_state()
        await fleet.start_again(name)
        dead.discard(name)

    async with asyncio.TaskGroup() as group:
        while (now := time.monotonic()) < end:
            if failed.done():
                raise failed.result()
            if now - shown > 60:
                shown = now
                say(f"{(end - now) / 60:.0f} minutes left; killed {dict(report.kills)}")
            # Each role as often as any other, however many there are of it.
            alive = [name for name in rng.choice(roles) if name not in dead]
            if alive:
                name = rng.choice(alive)
                dead.add(name)
                report.kills[name.partition("-")[0]] += 1
                group.create_task(die(name))
            await asyncio.sleep(rng.expovariate(1 / pause))


async def _read_statuses(fleet: LocalFleet, rows: _Rows) -> None:
    """Collect the devices' statuses all the time: they list only the last rounds."""
    while True:
        for name in fleet.devices:
            rows.update({(name, int(row["round"])): row for row in fleet.directory.status(name).get("rounds", [])})
        await asyncio.sleep(0.5)


async def _all_told(rows: _Rows, last: Mapping[str, Any]) -> None:
    """Wait until every device has its results, but not forever: `_compare` reports devices that have none."""

    def is_complete() -> bool:
        # A device writes its status with a delay, so it may not even list the last round yet.
        results = [row.get("result") for row in rows.values()]
        if last["version"] and results.count(f"counted in version {last['version']}") < last["contributors"]:
            return False
        return not any(map(_waits, rows.values()))

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_PATIENCE):
            while not is_complete():  # noqa: ASYNC110 - other processes tell by a file
                await asyncio.sleep(0.5)


def _waits(row: dict[str, Any]) -> bool:
    return row["outcome"] == "sent" or (row["outcome"] == "accepted" and "result" not in row)


def _compare(fleet: LocalFleet, report: CrashReport, rows: _Rows) -> None:
    """Compare each device's results with the coordinator's database."""
    config = CoordinatorConfig.load(fleet.directory.config(COORDINATOR_ID)).for_task(fleet.task)
    store = CoordinatorStore(config.database_url, BlobStore(config.state / "blobs"))
    try:
        rounds = store.rounds(limit=100_000)
        counted = {
            (member.device, record.number): record.version
            for record in rounds
            if record.version
            for exchange in store.exchanges(record.number)
            for member in exchange.contributors
        }
        entries = sum(len(each.contributors) for one in rounds if one.version for each in store.exchanges(one.number))
    finally:
        store.close()
    report.rounds += len(rounds)
    report.by_task[fleet.task or "default"] = sum(record.version > 0 for record in rounds)
    report.versions = sum(report.by_task.values())
    report.counted += len(counted)
    if len(counted) != entries:
        report.wrong.append(f"{entries - len(counted)} updates were counted twice")
    for key in sorted({*rows, *counted}):
        row, version = rows.get(key, {"outcome": "nothing", "update_bytes": 0}), counted.get(key, 0)
        accepted = row["outcome"] in ("accepted", "void")
        report.made += row["update_bytes"] > 0
        report.accepted += accepted
        if not accepted and not version:
            continue
        result = str(row.get("result", ""))
        good = result == f"counted in version {version}" if version else result.startswith("not counted: ")
        report.told += good
        if not version and good:
            report.not_counted[result.removeprefix("not counted: ")] += 1
        if not good:
            truth = f"is in version {version}" if version else "is in no version"
            name, number = key
            report.wrong.append(
                f"{fleet.task} round {number}, {name}: {truth}; told: {row['outcome']}, {result or 'nothing'}"
            )
