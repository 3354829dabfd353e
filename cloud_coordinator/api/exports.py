"""Federated learning for fleets of IoT devices: `simulate` a fleet, or drive a running `Fleet`. See docs/python.md."""

# The build installs this file as fleetfed/__init__.py, which devices import too: so it loads nothing before its use.
import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.api.data import deal
    from fleetfed.cloud_coordinator.api.fleet import Fleet
    from fleetfed.cloud_coordinator.api.one_call import federated_learning
    from fleetfed.cloud_coordinator.api.run import Run
    from fleetfed.cloud_coordinator.api.simulation import simulate

__all__ = ["Fleet", "Run", "deal", "federated_learning", "simulate"]
_MODULES = {"Fleet": "fleet", "Run": "run", "deal": "data", "federated_learning": "one_call", "simulate": "simulation"}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"fleetfed.cloud_coordinator.api.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
