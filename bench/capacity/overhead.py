"""What a round costs when nobody trains: real processes, secure aggregation, TLS, signatures, journals and fsyncs on.

Every device answers with the model plus noise, 100,000 float32. A round's time is from the opening of one round to the
opening of the next, so it holds everything: plan, updates, receipts, proposal, commit, sum, step, new version,
publishing it, and every device's patching of its file for the next round.

    python -m bench.capacity.overhead --devices 5 --devices 10
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench import ROOT
from bench.support.noise_model import write_model
from bench.support.process_usage import children, cpu_seconds
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import FleetDirectory, Settings
from fleetfed.sdk.local.report import RoundSummary, overhead_by_round, summarize_round
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.replies import history_of
from fleetfed.shared.wire.metric import Metric

WARM_UP = 2


async def measure(
    *, devices: int, gateways: int, tiers: int, rounds: int, parameters: int, broker: str, root: Path
) -> dict[str, Any]:
    tree = topology.build_topology(devices=devices, gateways=gateways, tiers=tiers)
    directory = FleetDirectory(root)
    directory.prepare()
    os.environ["PYTHONPATH"] = str(ROOT)
    try:
        fleet = FleetProcesses(directory, tree, broker=broker)
        async with stop_on_exit(fleet):
            keyring = layout.make_keys(directory, tree, now=unix_ms())
            port = await fleet.start_broker(keyring)
            write_model(directory.path / "model.tflite", parameters)
            settings = Settings(
                model=directory.path / "model.tflite",
                validation=None,
                data={place.id: {} for place in tree.devices},
                rounds={
                    "rounds": rounds + WARM_UP + 1,
                    "start_when": devices,
                    "quorum_minimum": devices,
                },
                device={"trainer": "bench.support.noop_device:factory"},
            )
            layout.write_roles(directory, tree, settings, port=port)
            await fleet.start_roles()
            found: list[RoundSummary] = []
            cpu: dict[str, float] = {}
            async with ControlClient(fleet.operator(layout.WATCHER_ID, port)) as client:
                async for status in client.watch():
                    for entry in history_of(status):
                        if entry.purpose == "train" and (not found or entry.round > found[-1].round):
                            found.append(summarize_round(entry, Metric.ACCURACY))
                    if len(found) >= WARM_UP and not cpu:
                        cpu, before = seconds(fleet), len(found)
                    if status.state == "finished":
                        break
            used = {name: (value - cpu[name]) / (len(found) - before) for name, value in seconds(fleet).items()}
        statuses = fleet.statuses("devices")
        made = [each for each in found if each.version]
        assert [each.participants for each in made] == [devices] * (rounds + WARM_UP + 1), "a device was left out"
        measured = made[WARM_UP:]
        periods = [(b.opened - a.opened) / 1000 for a, b in itertools.pairwise(measured)]
        trained = [
            (int(row["train_started"]), int(row["train_ended"]))
            for status in statuses.values()
            for row in status["rounds"]
        ]
        return {
            "devices": devices,
            "gateways": len(tree.gateways),
            "parameters": parameters,
            "rounds": len(periods),
            "broker": broker,
            "round_seconds_median": statistics.median(periods),
            "round_seconds": periods,
            "open_to_version_median": statistics.median(each.seconds for each in measured),
            "without_training_median": statistics.median(overhead_by_round(measured, trained)),
            "update_bytes": round(statistics.fmean(each.update_bytes / each.participants for each in measured)),
            "patch_bytes": round(statistics.fmean(each.patch_bytes for each in measured)),
            "device_rss_mb_max": max(float(status["rss_mb_max"]) for status in statuses.values()),
            "cpu_seconds_per_round": by_role(used),
        }
    finally:
        directory.release()


def seconds(fleet: FleetProcesses) -> dict[str, float]:
    """Processor seconds of every process so far; a device's include those of its training process."""
    pids = {name: fleet.supervisor.pid(name) for name in fleet.supervisor.names()}
    return {name: sum(map(cpu_seconds, (pid, *children(pid)))) for name, pid in pids.items()}


def by_role(used: dict[str, float]) -> dict[str, float]:
    roles: dict[str, float] = {}
    for name, value in used.items():
        role = "devices" if name.startswith("d-") else "gateways" if name.startswith("g-") else name
        roles[role] = roles.get(role, 0.0) + value
    return {role: round(value, 4) for role, value in sorted(roles.items())}


def show(result: dict[str, Any]) -> None:
    """Print the median round and its costs."""
    devices, period = result["devices"], result["round_seconds_median"]
    cpu = ", ".join(f"{role} {value:.3f}" for role, value in result["cpu_seconds_per_round"].items())
    print(
        f"{devices} devices, {result['gateways']} gateways, {result['parameters']:,} float32, {result['broker']} broker"
    )
    print(f"  median round: {period:.3f} s")
    print(f"  processor seconds per round: {cpu}")
    print(
        f"  an update {result['update_bytes']} bytes, a patch {result['patch_bytes']} bytes, "
        f"device RSS {result['device_rss_mb_max']:.0f} MB"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, action="append", help="may be repeated; 5 and 10 by default")
    parser.add_argument("--gateways", type=int, default=1)
    parser.add_argument("--tiers", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=90)
    parser.add_argument("--parameters", type=int, default=100_000)
    parser.add_argument("--broker", choices=("embedded", "mosquitto"), default="embedded")
    parser.add_argument("--dir", type=Path, help="keep the files here; by default a temporary directory")
    parser.add_argument("--json", type=Path, help="also write the results here")
    options = parser.parse_args()
    results = []
    for devices in options.devices or [5, 10]:
        with tempfile.TemporaryDirectory(prefix="fleetfed-overhead-") as temporary:
            result = asyncio.run(
                measure(
                    devices=devices,
                    gateways=options.gateways,
                    tiers=options.tiers,
                    rounds=options.rounds,
                    parameters=options.parameters,
                    broker=options.broker,
                    root=options.dir or Path(temporary),
                )
            )
        results.append(result)
        show(result)
    if options.json:
        options.json.write_text(json.dumps(results, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
