"""Covers the list of classes that a device unpickles from its training process, which must follow the real types."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any, get_args, get_type_hints

import fleetfed.device.run_command  # noqa: F401 - imports every `Work`
from fleetfed.device.training.child import Heartbeat, Raised, Returned
from fleetfed.device.training.supervisor import _ALLOWED_RESULT_NAMES
from fleetfed.device.training.trainer import HeldBackError, TrainingDeclinedError
from fleetfed.shared.errors import DataError, RemoteProtocolError


def work_results() -> Iterator[Any]:
    """Yield the return type of every class that can be called as a `Work`."""
    for name in [name for name in sys.modules if name.startswith("fleetfed.device.")]:
        for _, each in inspect.getmembers(sys.modules[name], inspect.isclass):
            call = vars(each).get("__call__")
            if inspect.isfunction(call) and list(inspect.signature(call).parameters) == ["self", "trainer", "signals"]:
                yield get_type_hints(call)["return"]


def class_names(*hints: Any) -> Iterator[str]:
    """Yield the names of FleetFed's classes in these types, and in their fields."""
    for hint in hints:
        yield from class_names(*get_args(hint))
        if isinstance(hint, type) and hint.__module__.startswith("fleetfed."):
            yield hint.__name__
            if is_dataclass(hint):
                yield from class_names(*get_type_hints(hint).values())


def test_the_unpickler_allows_exactly_the_classes_in_results_and_errors() -> None:
    errors = HeldBackError, TrainingDeclinedError, DataError, RemoteProtocolError
    arguments = [hint for error in errors for hint in get_type_hints(error.__init__).values()]
    assert set(class_names(Heartbeat, Returned, Raised, *work_results(), *arguments)) == _ALLOWED_RESULT_NAMES
