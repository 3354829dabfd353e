"""Federated learning for fleets of IoT devices: `simulate` a fleet, or control a running `Fleet`.

This module and `fleetfed.device` are the whole public API. Any other module can change in any release.
Most names here need an extra, and `help` lists them only if it is installed: ``pip install 'fleetfed[coordinator]'``.
"""

# The build installs this file as fleetfed/__init__.py, which devices import too. So it loads every name lazily.
import importlib.util
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.coordinator.training.step import StepError
    from fleetfed.sdk.callbacks import Callback, TensorBoardCallback
    from fleetfed.sdk.comparison.result import Comparison, Result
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
    from fleetfed.shared.aggregate.statistics import Statistics
    from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError, RejectedError
    from fleetfed.shared.control.replies import MetricReport
    from fleetfed.shared.errors import ConfigError, DataError, FleetFedError, RemoteProtocolError, StorageError
    from fleetfed.shared.model.card import ModelCard
    from fleetfed.shared.model.scoring.measurement import Measurement

    __version__: str

__all__ = [
    "Callback",
    "CommandFailedError",
    "Comparison",
    "ConfigError",
    "DataError",
    "Fleet",
    "FleetFedError",
    "MLflowCallback",
    "Measurement",
    "MetricReport",
    "ModelCard",
    "NoAnswerError",
    "RejectedError",
    "RemoteProtocolError",
    "Result",
    "Run",
    "Statistics",
    "StepError",
    "StorageError",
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
    "Callback": "sdk.callbacks",
    "CommandFailedError": "shared.control.errors",
    "Comparison": "sdk.comparison.result",
    "ConfigError": "shared.errors",
    "DataError": "shared.errors",
    "Fleet": "sdk.fleet",
    "FleetFedError": "shared.errors",
    "MLflowCallback": "sdk.mlflow_tracking",
    "Measurement": "shared.model.scoring.measurement",
    "MetricReport": "shared.control.replies",
    "ModelCard": "shared.model.card",
    "NoAnswerError": "shared.control.errors",
    "RejectedError": "shared.control.errors",
    "RemoteProtocolError": "shared.errors",
    "Result": "sdk.comparison.result",
    "Run": "sdk.run",
    "Statistics": "shared.aggregate.statistics",
    "StepError": "cloud_coordinator.coordinator.training.step",
    "StorageError": "shared.errors",
    "TensorBoardCallback": "sdk.callbacks",
    "build": "sdk.models",
    "federated_learning": "sdk.flox",
    "from_flower": "sdk.flower",
    "from_torch": "sdk.pytorch",
    "partition": "sdk.data.sources",
    "simulate": "sdk.simulation.simulate",
    "statistics": "sdk.statistics",
}


def _load(name: str) -> object:
    if name == "__version__":
        return importlib.import_module("fleetfed.shared.version").VERSION
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    extras = importlib.import_module("fleetfed.shared.system.extras")
    with extras.naming_extra("coordinator", purpose=f"fleetfed.{name}"):
        return getattr(importlib.import_module(f"fleetfed.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    names = __all__
    if importlib.util.find_spec("sqlalchemy") is None:
        # Without the coordinator extra (detected by SQLAlchemy), list only the errors: `help` imports every listed
        # name.
        names = [name for name in names if _MODULES[name] == "shared.errors"]
    return sorted({*globals(), *names})


# Hide `__getattr__` from type checkers, which would otherwise accept every misspelled name.
if not TYPE_CHECKING:
    __getattr__ = _load
