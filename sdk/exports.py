"""Federated learning for fleets of IoT devices: `simulate` a fleet, or drive a running `Fleet`."""

# The build installs this file as fleetfed/__init__.py, which devices import too: so it loads nothing before its use.
import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fleetfed.sdk.callbacks import Callback, TensorBoardCallback
    from fleetfed.sdk.data.sources import partition
    from fleetfed.sdk.fleet import Fleet
    from fleetfed.sdk.flower import from_flower
    from fleetfed.sdk.flox import federated_learning
    from fleetfed.sdk.mlflow_tracking import MLflowCallback
    from fleetfed.sdk.models import build
    from fleetfed.sdk.pytorch import from_torch
    from fleetfed.sdk.run import Run
    from fleetfed.sdk.simulation.simulate import simulate
    from fleetfed.sdk.statistics import statistics

__all__ = [
    "Callback",
    "Fleet",
    "MLflowCallback",
    "Run",
    "TensorBoardCallback",
    "build",
    "federated_learning",
    "from_flower",
    "from_torch",
    "partition",
    "simulate",
    "statistics",
]
_MODULES = {
    "Callback": "callbacks",
    "MLflowCallback": "mlflow_tracking",
    "TensorBoardCallback": "callbacks",
    "Fleet": "fleet",
    "Run": "run",
    "build": "models",
    "partition": "data.sources",
    "federated_learning": "flox",
    "from_flower": "flower",
    "from_torch": "pytorch",
    "simulate": "simulation.simulate",
    "statistics": "statistics",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"fleetfed.sdk.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
