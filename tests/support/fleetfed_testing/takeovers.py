"""Kill the active one of two coordinators on PostgreSQL at random moments, and check rounds and audit log."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.messages import Command
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.waiting import eventually

NAMES = (COORDINATOR_ID, "second")


@dataclass
class Pair:
    """A fleet with two coordinators that share only the database, the object store and the identity."""

    fleet: LocalFleet

    def config(self, name: str) -> Path:
        return self.fleet.directory.config(COORDINATOR_ID).with_stem(name)

    def state(self, name: str) -> Path:
        return CoordinatorConfig.load(self.config(name)).state

    async def start(self, name: str) -> None:
        command = (*self.fleet.fleet.command(COORDINATOR_ID)[:-1], str(self.config(name)), "--standby")
        await self.fleet.fleet.supervisor.start(name, command, environment={"OPENBLAS_NUM_THREADS": "1"})

    async def stand_by(self, name: str) -> None:
        """Start a coordinator, and wait until it is a healthy standby."""
        await self.start(name)
        path, pid = self.state(name) / "status.json", self.fleet.fleet.supervisor.pid(name)
        wanted = {"pid": pid, "state": "standby", "not_ready_reason": ""}
        await eventually(lambda: path.exists() and wanted.items() <= json.loads(path.read_text()).items())


@contextlib.asynccontextmanager
async def pair(directory: Path, database: str, *, members: bool = True) -> AsyncIterator[Pair]:
    """Start a fleet of two devices with secure rounds; the first of `NAMES` is active, and the second is stopped."""
    rounds = {"mode": "secure", "minimum_cohort": 2, "quorum_fraction": 1.0, "stop_at_divergence": False}
    async with prepared(directory / "fleet", devices=2, cohort=2, rounds=rounds) as fleet:
        storage = {"database": database, "blobs": f"file://{directory}/bucket", "keep_rounds": 100_000}
        fleet.settings.tables.update(storage=storage)
        fleet.lay_out()
        both = Pair(fleet)
        text = both.config(COORDINATOR_ID).read_text()
        both.config(NAMES[1]).write_text(text.replace('state"', 'second-state"', 1))
        assert both.state(NAMES[0]) != both.state(NAMES[1])
        await fleet.start_broker()
        await both.start(COORDINATOR_ID)
        for name in (*(gateway.id for gateway in fleet.tree.gateways), *fleet.devices) if members else ():
            await fleet.start_again(name)
        await fleet.connect()
        await fleet.ask(Command.ROUND_STATUS)
        yield both


@dataclass
class TakeoverReport:
    """The results of `run`.

    Attributes:
        seconds: from each kill until the other coordinator had executed a command.
        states: the last published state before each kill, counted.
        rounds: the number of rounds.
        wrong: one line for each lost or repeated round, and for a problem in the audit log.
    """

    seconds: list[float] = field(default_factory=list)
    states: Counter[str] = field(default_factory=Counter)
    rounds: int = 0
    wrong: list[str] = field(default_factory=list)


async def run(directory: Path, database: str, *, kills: int, seed: int = 0) -> TakeoverReport:
    """Kill the active coordinator ``kills`` times while rounds run without a pause."""
    report, rng, (active, standby) = TakeoverReport(), random.Random(seed), NAMES
    async with pair(directory, database) as both:
        fleet = both.fleet
        await fleet.begin(0)
        await fleet.finished(1)
        for number in range(kills):
            await both.stand_by(standby)
            await asyncio.sleep(rng.uniform(0, 1))
            report.states[fleet.statuses[-1].state] += 1
            killed = time.monotonic()
            await fleet.kill(active)
            await fleet.ask(Command.FLEET_QUARANTINE, id=f"unused-{number}")
            report.seconds.append(time.monotonic() - killed)
            active, standby = standby, active
        await fleet.finished((await fleet.ask(Command.ROUND_STATUS))["round"] + 1)
        await fleet.ask(Command.ROUND_PAUSE)
        last = await fleet.until(lambda status: status.state == "paused")
        status = fleet.directory.status
        await eventually(lambda: all(status(name).get("model_version") == last.version for name in fleet.devices))
        held = {status(name)["model_sha256"] for name in fleet.devices}
    with contextlib.closing(CoordinatorStore(database, BlobStore(both.state(active) / "blobs"))) as store:
        rounds, latest = store.rounds(limit=100_000)[::-1], store.latest_version()
    report.rounds = len(rounds)
    for number, record in enumerate(rounds, start=1):
        if (record.number, record.version, record.participants) != (number, number + 1, 2):
            report.wrong.append(f"round {record.number}: {record.outcome} {record.reason}, version {record.version}")
    if latest is None or held != {latest.sha256.hex()}:
        report.wrong.append("the devices hold another file than the latest version")
    log = read_log(both.state(active) / LOG_FILE_NAME)
    # A kill follows only a confirmed command, so none may be logged twice.
    expected = ["log.begin", "round.start", *["fleet.quarantine"] * kills, "round.pause"]
    if log.problem or [entry.what for entry in log.entries] != expected:
        report.wrong.append(f"audit log: {log.problem or [entry.what for entry in log.entries]}")
    return report
