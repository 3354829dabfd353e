"""A server's trial run: ``python -m fleetfed.cli.join.load SERVICE`` imports its code but opens no state."""

from __future__ import annotations

import importlib
import sys
from typing import Final

_SERVICE_MODULES: Final = {
    "enroller": ("cli.enroller", "cloud_coordinator.authority.enrollment.service"),
    "broker": ("broker.service",),
    "coordinator": ("cli.coordinator", "cloud_coordinator.coordinator.service"),
    "gateway": ("gateway.cli", "gateway.runtime"),
}

if __name__ == "__main__":
    for module in _SERVICE_MODULES[sys.argv[1]]:
        importlib.import_module(f"fleetfed.{module}")
