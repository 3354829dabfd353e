"""Wait for a step of a dry run, and end the wait as soon as the device reports a failure."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final, Self, TypeVar

from fleetfed.shared.errors import FleetFedError

_T = TypeVar("_T")

_STEP_TIMEOUT_SECONDS: Final = 120.0
"""A step runs into this timeout only if it fails without raising or logging an error."""
_POLL_SECONDS: Final = 0.01
_DEVICE_LOG: Final = logging.getLogger("fleetfed.device")


class JobFailedError(FleetFedError):
    """Raised if the device does a job wrongly, or not at all."""


def describe_error(error: BaseException) -> str:
    """Return an error's message, with its type if the error is unexpected."""
    if isinstance(error, FleetFedError) and str(error):
        return str(error)
    return f"{type(error).__name__}: {error}"


class Watch(logging.Handler):
    """A context manager that collects failures from the log, because a device logs most of them without raising."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._failures: list[str] = []
        self._level_before = _DEVICE_LOG.level

    def __enter__(self) -> Self:
        _DEVICE_LOG.setLevel(logging.WARNING)
        _DEVICE_LOG.addHandler(self)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        _DEVICE_LOG.removeHandler(self)
        _DEVICE_LOG.setLevel(self._level_before)
        if kind is None:
            self._raise_first()

    def emit(self, record: logging.LogRecord) -> None:
        """Record a logged exception, rejection or decline, or any warning about a release, as a failure."""
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            self.fail(describe_error(error))
        elif hasattr(record, "reason") or record.name.startswith("fleetfed.device.serving"):
            self.fail(record.getMessage())

    def fail(self, problem: str) -> None:
        """Record a failure. Any thread may call this."""
        self._failures.append(problem)

    def wait(self, find: Callable[[], _T | None], action: str, seconds: float = _STEP_TIMEOUT_SECONDS) -> _T:
        """Return the first true result of ``find``. ``action`` completes the sentence "the device did not".

        Raises:
            JobFailedError: There was a failure, or ``seconds`` have passed.
        """
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            result = find()
            self._raise_first()
            if result:
                return result
            time.sleep(_POLL_SECONDS)
        raise JobFailedError(f"the device did not {action} within {seconds:g} s")

    def _raise_first(self) -> None:
        if self._failures:
            raise JobFailedError(self._failures[0])
