"""The tables of each paper: its data, its model, and the settings of each row."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from fleetfed.sdk.simulation.papers import datasets

Settings = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """One table with its plot.

    Attributes:
        title: what is compared.
        model: the name of a built-in model.
        settings: arguments of `simulate` that all rows have.
        rows: further arguments, by the name of the row.
        later: arguments for more rounds, which follow those of each row; None for none.
        baselines: whether to add the centralized and local-only baselines, with the work of the first row.
        speeds: seconds per batch by class of device; devices get the classes in turn, as their label ``class``.
        marks: accuracies for which to report the first round that reaches them.
        on_request: whether it is slow, and so runs only if it is named.
    """

    title: str
    model: str
    settings: Settings
    rows: Mapping[str, Settings] = field(default_factory=lambda: {"federated": {}})
    later: Settings | None = None
    baselines: bool = False
    speeds: Mapping[str, float] = field(default_factory=dict)
    marks: tuple[float, ...] = ()
    on_request: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Paper:
    """The experiments that reproduce one paper.

    Attributes:
        file: the usual file name of its dataset.
        download: where to download the dataset.
        load: reads the dataset from a path, and partitions it with a seed.
        tables: the tables, by name.
    """

    file: str
    download: str
    load: Callable[[Path, int], datasets.FleetExamples]
    tables: Mapping[str, Table]


_ADAM: Final = {"optimizer": "adam", "learning_rate": 0.001}
_SGD: Final = {"optimizer": "sgd", "learning_rate": 0.05, "momentum": 0.0}

_FEDKEEPER: Final = {"rounds": 15, "fraction": 0.2, **_ADAM}
FEDKEEPER: Final = Paper(
    file="mnist.npz",
    download=datasets.MNIST,
    load=partial(datasets.mnist, devices=100, by="shards"),
    tables={
        "baselines": Table(
            title="100 devices with two digits each, 20 in a round",
            model="fedkeeper_dense",
            settings=_FEDKEEPER,
            baselines=True,
        ),
        "optimizers": Table(
            title="The devices' optimizer",
            model="fedkeeper_dense",
            settings=_FEDKEEPER,
            rows={"Adam": {}, "Nadam": {"optimizer": "nadam"}, "SGD": _SGD},
        ),
        "clients": Table(
            title="Devices in a round",
            model="fedkeeper_dense",
            settings=_FEDKEEPER,
            rows={f"{count} of 100": {"fraction": count / 100} for count in (10, 20, 50, 100)},
        ),
        "cnn": Table(
            title="The CNN with five local epochs: 11 rounds of 30 devices, then rounds of all 100",
            model="fedkeeper_cnn",
            settings={
                "rounds": 11,
                "epochs": 5,
                "fraction": 0.3,
                "server": {"name": "momentum", "beta1": 0.7},
                **_SGD,
            },
            later={
                "rounds": 59,
                "fraction": 1.0,
                "learning_rate": 0.005,
                "server": {"name": "adam", "learning_rate": 0.002, "tau": 1e-5},
            },
            marks=(0.95, 0.99),
            on_request=True,
        ),
    },
)
"""Chadha, Jindal, Gerndt 2020, "Toward Federated Learning using FaaS Fabric"."""

_FLOX: Final = {"rounds": 8, "epochs": 4, "time_budget_factor": 0, **_ADAM}
_SPEEDS: Final = {"pc": 0.02, "pi4": 0.07, "pi3": 0.12, "zero": 0.2}
_EPOCHS: Final = {"pc": 10, "pi4": 3, "pi3": 2, "zero": 1}
FLOX: Final = Paper(
    file="mnist.npz",
    download=datasets.MNIST,
    load=partial(datasets.mnist, devices=10, by="iid", examples=4000),
    tables={
        "baselines": Table(
            title="10 devices with 400 random examples each",
            model="fedkeeper_dense",
            settings=_FLOX,
            speeds=_SPEEDS,
            baselines=True,
        ),
        "balancing": Table(
            title="Work for devices of four speeds, the slowest ten times slower than the fastest",
            model="fedkeeper_dense",
            settings=_FLOX,
            speeds=_SPEEDS,
            rows={
                "4 epochs for all": {},
                "1 to 10 epochs by class": {
                    "training_for": [{"labels": {"class": name}, "epochs": count} for name, count in _EPOCHS.items()],
                    "policy": {"same_work": False},
                },
                "4 epochs, cut to 8 s": {"seconds": 8},
            },
        ),
    },
)
"""Kotsehub et al. 2022, "FLoX: Federated Learning with FaaS at the Edge"."""

WEARABLES: Final = Paper(
    file="hmp.npz",
    download=datasets.HMP,
    load=datasets.hmp,
    tables={
        "baselines": Table(
            title="14 activities from a wrist's accelerometer, one volunteer on each device",
            model="wrist",
            # With Adam on the devices, the fleet ends well below central training.
            settings={
                "rounds": 80,
                "learning_rate": 0.02,
                "server": {"name": "momentum", "beta1": 0.7},
            },
            later={"rounds": 20, "learning_rate": 0.004},
            baselines=True,
        )
    },
)
"""The data of Bruno et al. 2013, "Analysis of Human Behavior Recognition Algorithms Based on Acceleration Data"."""

PAPERS: Final = {"fedkeeper": FEDKEEPER, "flox": FLOX, "wearables": WEARABLES}
