"""The tables of each paper: its data, its model, its settings and its published result."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from fleetfed.sdk.simulation.papers import datasets

Settings = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedResult:
    """A paper's own result.

    Attributes:
        accuracy: the published test accuracy, from 0 to 1.
        rounds: the number of rounds that the paper needed.
        device_bytes: the published traffic per device and round, or None if that is not compared.
    """

    accuracy: float
    rounds: int
    device_bytes: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """One experiment, which gives a table and a plot.

    Attributes:
        title: a summary of the setting.
        model: the name of a built-in model.
        settings: the arguments of `simulate`.
        later_settings: the arguments that change for a second stage of rounds, if there is one.
        baselines: whether to add the centralized and local-only baselines, with the same work.
        published: the paper's result, if it has one for this experiment.
    """

    title: str
    model: str
    settings: Settings
    later_settings: Settings | None = None
    baselines: bool = False
    published: PublishedResult | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Paper:
    """The experiments that reproduce one paper.

    Attributes:
        file: the usual path of its dataset.
        download: where to download the dataset.
        load: reads the dataset from a path, and partitions it with a seed.
        tables: the tables, by name.
    """

    file: str
    download: str
    load: Callable[[Path, int], datasets.FleetExamples]
    tables: Mapping[str, Table]


# Both papers use plain FedAvg, and wait for every device to finish its epochs. So there is no momentum at the server,
# no cooldown and no time budget.
_COMMON_SETTINGS: Final = {
    "optimizer": "adam",
    "learning_rate": 0.001,
    "time_budget_factor": 0,
    "server": "fedavg",
    "cooldown": 0,
}


def _fedkeeper(model: str, *, rounds: int) -> Table:
    """Return an experiment that ends at the paper's accuracy, or after 1.5 times its rounds."""
    published = PublishedResult(accuracy=0.95, rounds=rounds)
    return Table(
        title="MNIST: 100 devices with two shards each, five epochs a round",
        model=model,
        settings={"rounds": math.ceil(1.5 * rounds), "target": published.accuracy, "epochs": 5, **_COMMON_SETTINGS},
        published=published,
    )


FEDKEEPER: Final = Paper(
    file="mnist.npz",
    download=datasets.MNIST_DOWNLOAD_HINT,
    load=partial(datasets.mnist, devices=100, by="shards"),
    tables={"dense": _fedkeeper("fedkeeper_dense", rounds=91), "cnn": _fedkeeper("fedkeeper_cnn", rounds=13)},
)
"""Chadha, Jindal, Gerndt 2020, "Towards Federated Learning using FaaS Fabric"."""

FLOX: Final = Paper(
    file="/usr/share/datasets/fashion-mnist",
    download=datasets.FASHION_MNIST_DOWNLOAD_HINT,
    load=partial(datasets.mnist, devices=10, by="iid"),
    tables={
        "fashion": Table(
            title="Fashion-MNIST: 10 devices, each with 200 fresh samples and 20 epochs a round",
            model="flox_cnn",
            settings={"rounds": 20, "samples": 200, "epochs": 20, **_COMMON_SETTINGS},
            published=PublishedResult(accuracy=0.86, rounds=20, device_bytes=550_000),
        ),
    },
)
"""Kotsehub et al. 2022, "FLoX: Federated Learning with FaaS at the Edge"."""

WEARABLES: Final = Paper(
    file="hmp.npz",
    download=datasets.HMP_DOWNLOAD_HINT,
    load=datasets.hmp,
    tables={
        "baselines": Table(
            title="14 activities from a wrist's accelerometer, one volunteer on each device",
            model="wrist",
            # Keep the default optimizer: with Adam on the devices, the fleet ends well below central training.
            settings={
                "rounds": 80,
                "learning_rate": 0.02,
                "server": {"name": "momentum", "beta1": 0.7},
                # The second stage lowers the learning rate instead.
                "cooldown": 0,
            },
            later_settings={"rounds": 20, "learning_rate": 0.004},
            baselines=True,
        )
    },
)
"""The data of Bruno et al. 2013, "Analysis of Human Behavior Recognition Algorithms Based on Acceleration Data"."""

PAPERS: Final = {"fedkeeper": FEDKEEPER, "flox": FLOX, "wearables": WEARABLES}
