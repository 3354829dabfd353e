"""A thousand devices in one round, through one gateway and a coordinator, beside what the broker alone does.

    python -m bench.capacity.load [--mode plain|secure] [--devices 1000] [--repeat 3] [--json FILE]

Everything is a process of its own and the real thing, but for the devices: Mosquitto, gateway and coordinator as they
ship, with TLS, client certificates, access list, signatures, journals and fsyncs. The devices are simulated in a few
processes (`load_devices.py`): each has its own identity, session, keys and random values, verifies what it is told and
signs what it says, but trains nothing. Their updates are signed before they start; TLS handshakes, which are counted
apart, are done by then as well.

Throughput is updates accepted, from the first publish to the last receipt, all devices sending at once; receipts are
verified, but only when all have come, since real devices have processors of their own. The broker alone is a second
Mosquitto with the same settings and as many sessions: the same devices publish the very same frames to it, and one
subscriber with the gateway's identity and window does nothing but receive; until its last message. Both take turns, and
medians count: a shared machine disturbs either. Between them stands a bare gateway (`load_peers.py`), which does with
the same frames what no gateway can leave out, and nothing else: what is left to win.

Each round must hold every device's update exactly once, by the coordinator's record of the committed messages and by
the sum of the devices' weights, all different.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from fleetfed_testing.mosquitto import MosquittoProcess

from bench.support import load_devices, load_peers
from bench.support.noise_model import write_model
from bench.support.process_usage import cpu_seconds, peak_megabytes
from fleetfed.broker.config import BrokerConfig, BrokerLimits, broker_tls
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.policy import first_policy
from fleetfed.cloud_coordinator.coordinator.settings.database_url import sqlite_url
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID, FLEET_NAME, FleetDirectory, Settings
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.topics import SiteTopics

MAX_CPU = 4.0
"""Limit of the gateway's CPU time, as a multiple of the bare gateway's. It takes about three times as much.

Throughput has no limit, because its ratio to the broker's depends on the number of free cores."""
GOAL_RSS = 200.0
"""MB of the gateway."""
BITS = 8
_CALM = 0.3
"""Seconds before everybody starts at once."""


class Processes:
    """Child processes that are asked over pipes."""

    def __init__(self) -> None:
        self._spawn = multiprocessing.get_context("spawn")
        self._started: list[tuple[Any, Connection]] = []

    def start(self, target: Any, *arguments: Any) -> Connection:
        ours, theirs = self._spawn.Pipe()
        process = self._spawn.Process(target=target, args=(*arguments, theirs), daemon=True)
        process.start()
        theirs.close()
        self._started.append((process, ours))
        return ours

    def stop(self) -> None:
        for _, pipe in self._started:
            # One that died has said why.
            with contextlib.suppress(OSError):
                pipe.send(None)
        for process, _ in self._started:
            process.join(10)
            if process.is_alive():
                process.kill()


async def heard(pipe: Connection) -> Any:
    """The next answer of a child; `EOFError` where it died."""
    return await asyncio.get_running_loop().run_in_executor(None, pipe.recv)


async def ask(pipes: list[Connection], *command: Any) -> list[Any]:
    for pipe in pipes:
        pipe.send(command)
    return list(await asyncio.gather(*map(heard, pipes)))


class Brokers:
    """Two of a kind: the fleet's, and the one that is measured alone."""

    def __init__(self, ours: MosquittoProcess, alone: MosquittoProcess) -> None:
        self.ours, self.alone = ours, alone

    async def __aenter__(self) -> Brokers:
        await self.ours.start()
        await self.alone.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.ours.stop()
        await self.alone.stop()


@dataclasses.dataclass
class Bed:
    """What stands while rounds are measured."""

    fleet: FleetProcesses
    directory: FleetDirectory
    brokers: Brokers
    workers: list[Connection]
    peer: Connection
    devices: int

    def pids(self) -> dict[str, int]:
        supervisor = self.fleet.supervisor
        return {
            "gateway": supervisor.pid("g-north"),
            COORDINATOR_ID: supervisor.pid(COORDINATOR_ID),
            BROKER_ID: self.brokers.ours.pid or 0,
        }

    async def ours(self) -> dict[str, Any]:
        before = {name: cpu_seconds(pid) for name, pid in self.pids().items()}
        found = await ask(self.workers, "ours", time.monotonic() + _CALM)
        after = {name: cpu_seconds(pid) for name, pid in self.pids().items()}
        seconds = max(each["last"] for each in found) - min(each["first"] for each in found)
        delays = sorted(delay for each in found for delay in each["delays"])
        return {
            "per_second": self.devices / seconds,
            "seconds": seconds,
            "receipt_p50": delays[len(delays) // 2],
            "receipt_p99": delays[len(delays) * 99 // 100],
            "resent": sum(each["resent"] for each in found),
            "overloaded": sum(each["overloaded"] for each in found),
            "cpu": {name: after[name] - before[name] for name in before}
            | {"devices": sum(each["cpu"] for each in found)},
            "load": os.getloadavg()[0],
            "ids": [message_id for each in found for message_id in each["ids"]],
        }

    async def alone(self, frames: int, *, answered: bool = False) -> dict[str, Any]:
        self.peer.send(("answer" if answered else "listen", frames))
        assert await heard(self.peer) == "listening"
        before = cpu_seconds(self.brokers.alone.pid or 0)
        found = await ask(self.workers, "answered" if answered else "alone", time.monotonic() + _CALM)
        ended, size, cpu = await heard(self.peer)
        if answered:
            ended = max(each["last"] for each in found)
        seconds = ended - min(each["first"] for each in found)
        return {
            "per_second": self.devices / seconds,
            "seconds": seconds,
            "megabytes_per_second": size / seconds / 1e6,
            "cpu": {
                "peer": cpu,
                BROKER_ID: cpu_seconds(self.brokers.alone.pid or 0) - before,
                "devices": sum(each["cpu"] for each in found),
            },
            "load": os.getloadavg()[0],
        }

    def check(self, number: int, ids: list[bytes], weights: int) -> None:
        """Every update is in the round once, and nothing else.

        Raises:
            AssertionError: it is not so.
        """
        state = self.directory.role(COORDINATOR_ID) / "state"
        store = CoordinatorStore(sqlite_url(state / "coordinator.db"), BlobStore(state / "blobs"))
        try:
            record = store.round(number)
            committed = [bytes(each.message_id) for exchange in store.exchanges(number) for each in exchange.members]
        finally:
            store.close()
        assert record is not None
        assert sorted(committed) == sorted(ids), f"{len(set(committed))} of {len(ids)} updates were committed"
        assert record.participants == len(ids), f"{record.participants} participants of {len(ids)}"
        assert record.weight == weights, f"a weight of {record.weight} where the devices' is {weights}"


async def measure(options: argparse.Namespace, root: Path) -> dict[str, Any]:
    devices, mode = options.devices, options.mode
    lanes = 64 // choose_lane_bits(BITS, devices)
    values = options.kilobytes * 1000 if mode == "plain" else options.kilobytes * 1000 // 8 * lanes
    tree = topology.build_topology(devices=devices, gateways=1, tiers=1)
    directory, children = FleetDirectory(root), Processes()
    directory.prepare()
    try:
        began = time.monotonic()
        policy = dataclasses.replace(first_policy(allow_plain=mode == "plain"), weight_cap=2 * devices)
        keyring = layout.make_keys(directory, tree, now=unix_ms(), policy=policy)
        issued = time.monotonic() - began
        layout.write_broker(directory, keyring)
        brokers = Brokers(
            *(
                MosquittoProcess(_broker(options, directory, keyring), directory.path / name)
                for name in ("ours", "alone")
            )
        )
        async with brokers:
            fleet = FleetProcesses(directory, tree, broker="mosquitto")
            async with stop_on_exit(fleet):
                write_model(directory.path / "model.tflite", values)
                rounds = {
                    "rounds": options.repeat + 1,
                    "start_when": devices,
                    "quorum_minimum": devices,
                    "cohort_cap": devices,
                    "weight_cap": 2 * devices,
                    "deadline": 3000.0,
                    "expires": 3600.0,
                    "mode": mode,
                    # The model has the size that is to be measured, so it must not be sketched.
                    **({} if mode == "plain" else {"update_bytes": 0}),
                }
                settings = Settings(
                    model=directory.path / "model.tflite",
                    validation=None,
                    data={},
                    rounds=rounds,
                    tables={"clips": {"bits": BITS, "first_bits": BITS}},
                )
                layout.write_roles(directory, dataclasses.replace(tree, devices=()), settings, port=brokers.ours.port)
                await fleet.start_role(COORDINATOR_ID)
                await fleet.start_role("g-north")
                try:
                    return await _measure(options, fleet, directory, children, brokers, values=values, issued=issued)
                finally:
                    children.stop()
    finally:
        directory.release()


def _broker(options: argparse.Namespace, directory: FleetDirectory, keyring: Keyring) -> BrokerConfig:
    return BrokerConfig(
        host=layout.LOOPBACK_HOST,
        port=0,
        limits=BrokerLimits(max_queued_bytes=options.queue * 1024 * 1024),
        tls=broker_tls(keyring.identity_directory(BROKER_ID)),
        acl_file=directory.role(BROKER_ID) / "acl",
    )


async def _measure(
    options: argparse.Namespace,
    fleet: FleetProcesses,
    directory: FleetDirectory,
    children: Processes,
    brokers: Brokers,
    *,
    values: int,
    issued: float,
) -> dict[str, Any]:
    devices = options.devices
    names = [place.id for place in fleet.topology.devices]
    # All updates have the same norm. Weights within a factor of two keep them from being outliers.
    weights = {name: len(names) + number for number, name in enumerate(names)}
    site, identities = "north", directory.keys / "identities"
    sizes = (values - values // 10, values // 10)
    workers = [
        children.start(
            load_devices.simulate,
            load_devices.Crew(
                fleet=FLEET_NAME,
                site=site,
                members=tuple((name, weights[name]) for name in names[number :: options.processes]),
                identities=identities,
                sizes=sizes,
                state=directory.path / f"crew-{number}",
            ),
        )
        for number in range(options.processes)
    ]
    peer = children.start(
        load_peers.stand_in, brokers.alone.port, identities / "g-north", SiteTopics(FLEET_NAME, site), directory.path
    )
    assert await heard(peer) == "ready"
    bed = Bed(fleet, directory, brokers, workers, peer, devices)
    handshakes = max(await ask(workers, "connect", brokers.ours.port, False))
    await ask(workers, "connect", brokers.alone.port, True)
    runs: dict[str, list[dict[str, Any]]] = {"ours": [], "bare": [], "alone": []}
    async with ControlClient(fleet.operator(layout.WATCHER_ID, brokers.ours.port)) as client:
        statuses = client.watch()
        for number in range(options.repeat + 1):
            prepared = await ask(workers, "prepare")
            frames = sum(each["frames"] for each in prepared)
            runs["alone"].append(await bed.alone(frames))
            if frames == devices:
                # It takes messages of one chunk only.
                runs["bare"].append(await bed.alone(frames, answered=True))
            run = await bed.ours()
            async for status in statuses:
                if any(int(entry["round"]) == prepared[0]["round"] for entry in status.history):
                    break
            bed.check(prepared[0]["round"], run.pop("ids"), sum(weights.values()))
            runs["ours"].append(run)
            _say(number, runs)
        runs["alone"].append(await bed.alone(frames))
    pids = bed.pids()
    journal = directory.status("g-north").get("journal_commits", 0)
    return {
        "mode": options.mode,
        "devices": devices,
        "processes": options.processes,
        "body_bytes": round(sum(each["bytes"] for each in prepared) / devices),
        "frames": frames,
        "issue_seconds": issued,
        "handshake_seconds": handshakes,
        "journal_commits": journal,
        # The first of each warms up.
        "ours": runs["ours"][1:],
        "bare": runs["bare"][1:],
        "alone": runs["alone"][1:],
        "rss_mb": {name: peak_megabytes(pid) for name, pid in pids.items()}
        | {"the broker alone": peak_megabytes(brokers.alone.pid or 0)},
    }


def _say(number: int, runs: dict[str, list[dict[str, Any]]]) -> None:
    titles = (("ours", "ours"), ("bare gateway", "bare"), ("broker alone", "alone"))
    rates = ", ".join(f"{title} {runs[name][-1]['per_second']:.0f}/s" for title, name in titles if runs[name])
    last = runs["ours"][-1]
    print(
        f"  round {number}{' (warm-up)' if not number else ''}: {rates}, load {last['load']:.1f}, "
        f"sent again {last['resent']}",
        flush=True,
    )


def _median(runs: list[dict[str, Any]], key: str) -> float:
    return statistics.median(float(each[key]) for each in runs)


def show(result: dict[str, Any]) -> bool:
    """Print the result; return whether the goals are met."""
    ours, bare, alone = result["ours"], result["bare"], result["alone"]
    result["ratio"] = ratio = _median(ours, "per_second") / _median(alone, "per_second")
    rss = result["rss_mb"]
    print(
        f"{result['devices']} devices, {result['mode']} mode, bodies of {result['body_bytes']:,} bytes in "
        f"{result['frames']} messages; {len(ours)} rounds, medians"
    )
    print(f"  {'FleetFed, first publish to last receipt':<44}{_median(ours, 'per_second'):8.0f} updates/s")
    print(f"  {'the broker alone, to one that only receives':<44}{_median(alone, 'per_second'):8.0f} updates/s")
    print(f"  {'ratio':<44}{ratio:8.2f}")
    if bare:
        print(
            f"  {'a bare gateway, first publish to last answer':<44}{_median(bare, 'per_second'):8.0f} updates/s: "
            f"ratio {_median(bare, 'per_second') / _median(alone, 'per_second'):.2f}"
        )
    print(f"  receipts after: p50 {_median(ours, 'receipt_p50'):.2f} s, p99 {_median(ours, 'receipt_p99'):.2f} s")
    for title, runs in (("ours", ours), ("a bare gateway", bare), ("the broker alone", alone)):
        if not runs:
            continue
        cpu = ", ".join(
            f"{name} {statistics.median(each['cpu'][name] for each in runs):.2f}" for name in runs[0]["cpu"]
        )
        print(f"  processor seconds, {title}: {cpu}; load {_median(runs, 'load'):.1f}")
    fast = True
    if bare:
        cpu_ratio = sum(each["cpu"]["gateway"] for each in ours) / sum(each["cpu"]["peer"] for each in bare)
        fast = cpu_ratio <= MAX_CPU
        print(f"  the gateway's CPU time is {cpu_ratio:.1f} times the bare gateway's (limit {MAX_CPU:g})")
    else:
        print("  the gateway's CPU time is not checked, because no bare gateway ran")
    small = rss["gateway"] <= GOAL_RSS
    print(f"  most resident MB: {', '.join(f'{name} {value:.0f}' for name, value in rss.items())}", end="")
    print(f"   (goal {GOAL_RSS:.0f} for the gateway: {'met' if small else 'MISSED'})")
    print(
        f"  sent again {sum(each['resent'] for each in ours)}, overloaded {sum(each['overloaded'] for each in ours)}; "
        f"every update was committed once; before: {result['issue_seconds']:.1f} s to issue all identities, "
        f"{result['handshake_seconds']:.1f} s for all sessions"
    )
    return small and fast


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=("plain", "secure"), action="append", help="both by default")
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--kilobytes", type=int, default=100, help="of one update's body (100)")
    parser.add_argument("--processes", type=int, default=2, help="that simulate devices (2)")
    parser.add_argument("--repeat", type=int, default=3, help="rounds that are measured, after one that is not (3)")
    parser.add_argument("--queue", type=int, default=256, help="MiB that a broker may queue for one session (256)")
    parser.add_argument("--dir", type=Path, help="where temporary files go; a real disk, or fsync costs nothing")
    parser.add_argument("--json", type=Path, help="also write the results here")
    options = parser.parse_args()
    results, good = [], True
    for mode in options.mode or ["plain", "secure"]:
        options.mode = mode
        with tempfile.TemporaryDirectory(prefix="fleetfed-load-", dir=options.dir) as temporary:
            result = asyncio.run(measure(options, Path(temporary)))
        good &= show(result)
        results.append(result)
    if options.json:
        options.json.write_text(json.dumps(results, indent=2) + "\n")
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
