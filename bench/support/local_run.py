"""Run a fleet of real processes on this machine for a benchmark, with the digits data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.models import zoo
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.data import datasets
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import COORDINATOR_ID, FleetDirectory, Settings
from fleetfed.sdk.local.report import RoundSummary, summarize_round
from fleetfed.sdk.local.run import write_data
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.replies import history_of
from fleetfed.shared.trust.policy import Policy


@dataclass(frozen=True, kw_only=True)
class LocalRun:
    """A fleet and its rounds.

    Attributes:
        devices: number of devices, at one site.
        rounds: the ``[rounds]`` table.
        policy: what the owners sign.
        partition, alpha: how the examples are partitioned; see `fleetfed demo`.
        device: further settings of each device.
        labels: labels by the device's index.
        tables: further tables of the coordinator's.
        test: file for every second validation example, which the coordinator then does not have; None for none.
        seed: of the first weights and of the partition.
        more_data: by the device's index, how many noisy copies of its examples it has.
    """

    devices: int
    rounds: Mapping[str, Any]
    policy: Policy = field(default_factory=Policy)
    partition: str = "iid"
    alpha: float = 1.0
    device: Mapping[str, Any] = field(default_factory=dict)
    labels: Mapping[int, Mapping[str, str]] = field(default_factory=dict)
    tables: Mapping[str, Any] = field(default_factory=dict)
    test: Path | None = None
    seed: int = 1
    more_data: Mapping[int, int] = field(default_factory=dict)


def _multiply(path: Path, times: int) -> None:
    with np.load(path) as data:
        x, y = np.concatenate([data["x"]] * times), np.concatenate([data["y"]] * times)
    np.savez(path, x=np.clip(x + np.random.default_rng(0).normal(0, 0.05, x.shape), 0, 1).astype(x.dtype), y=y)


def _halve(validation: Path, test: Path) -> None:
    with np.load(validation) as data:
        x, y = data["x"], data["y"]
    np.savez(test, x=x[1::2], y=y[1::2])
    np.savez(validation, x=x[::2], y=y[::2])


async def lay_out(wanted: LocalRun, fleet: FleetProcesses) -> int:
    """Write keys, data and settings, and start the broker; return its port."""
    directory, tree = fleet.directory, fleet.topology
    model = zoo.load("digits", wanted.seed)
    partitioning = datasets.PartitionConfig(
        devices=wanted.devices, scheme=wanted.partition, alpha=wanted.alpha, seed=wanted.seed, per_device=0
    )
    keyring = layout.make_keys(directory, tree, now=unix_ms(), policy=wanted.policy)
    port = await fleet.start_broker(keyring)
    first = directory.role(COORDINATOR_ID) / "model.tflite"
    first.parent.mkdir()
    first.write_bytes(model.data)
    first.with_suffix(".card").write_bytes(model.card.encode())
    write_data(datasets.load("digits", partitioning, model.card), directory, tree)
    for index, times in wanted.more_data.items():
        _multiply(directory.role(tree.devices[index].id) / "data.npz", times)
    if wanted.test is not None:
        _halve(directory.role(COORDINATOR_ID) / "validation.npz", wanted.test)
    settings = Settings(
        model=first,
        validation=directory.role(COORDINATOR_ID) / "validation.npz",
        data={place.id: {"path": "data.npz", "holdout": 0.1} for place in tree.devices},
        rounds={"minimum_cohort": wanted.policy.minimum_cohort, "start_when": wanted.devices} | dict(wanted.rounds),
        tables=dict(wanted.tables),
        device=wanted.device,
    )
    layout.write_roles(directory, tree, settings, port=port)
    for index, labels in wanted.labels.items():
        with directory.config(tree.devices[index].id).open("a") as file:
            file.write(f"\n{toml_text.dumps({'labels': labels})}")
    return port


async def run(wanted: LocalRun, root: Path) -> tuple[list[RoundSummary], list[list[dict[str, Any]]]]:
    """Run all rounds; return them, and for each device its rounds as its status has them."""
    tree = topology.build_topology(devices=wanted.devices, gateways=1, tiers=1)
    model = zoo.load("digits", 1)
    directory = FleetDirectory(root)
    directory.prepare()
    try:
        fleet = FleetProcesses(directory, tree, broker="embedded")
        async with stop_on_exit(fleet):
            port = await lay_out(wanted, fleet)
            await fleet.start_roles()
            found: list[RoundSummary] = []
            async with ControlClient(fleet.operator(layout.WATCHER_ID, port)) as client:
                async for status in client.watch():
                    for entry in history_of(status):
                        if entry.purpose == "train" and (not found or entry.round > found[-1].round):
                            found.append(summarize_round(entry, model.card.metric))
                    if status.state in ("finished", "paused"):
                        break
        if status.state != "finished":
            raise SystemExit(f"the rounds stopped: {status.waiting_for}")
        return found, [list(directory.status(place.id)["rounds"]) for place in tree.devices]
    finally:
        directory.release()
