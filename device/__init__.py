"""The device agent: trains on local data and publishes signed updates. It also has the classes for applications."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from fleetfed.device.serving.current_model import CurrentModel
    from fleetfed.device.serving.examples import Examples
    from fleetfed.device.serving.windows import Windows

__all__ = ["CurrentModel", "Examples", "Windows"]

_MODULES: Final = {"CurrentModel": "current_model", "Examples": "examples", "Windows": "windows"}


def __getattr__(name: str) -> Any:
    """Import a class at its first use: applications need it, the agent does not."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.serving.{_MODULES[name]}"), name)
