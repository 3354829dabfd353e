"""Callbacks that follow the rounds of `simulate` and `Fleet.fit`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras

Row = dict[str, Any]


class Callback:
    """The base class of callbacks. Override the methods that you need. An exception in one of them aborts the run.

    Examples:
        The directory ``data`` has a file of digits for each of three devices.

        >>> import fleetfed
        >>> class Report(fleetfed.Callback):
        ...     def on_round_end(self, row):
        ...         print(f"round {row['round']}: {row['contributors']} devices")
        >>> run = fleetfed.simulate("digits", "data", rounds=2, callbacks=[Report()], progress=False)
        round 1: 3 devices
        round 2: 3 devices
    """

    def on_run_begin(self, settings: Mapping[str, Any]) -> None:
        """Handle the start of a run. ``settings`` is a ``[rounds]`` table with the settings that were passed."""

    def on_round_end(self, row: Row) -> None:
        """Handle a round's row of the history. `Fleet.fit` calls this in another thread."""

    def on_run_end(self, run: Run | None) -> None:
        """Handle the end of a run. ``run`` is None if the call failed or was interrupted."""


Callbacks = Iterable[Callback | Callable[[Row], object]]
"""Callbacks, or functions that are called with each round's row."""


class CallbackList:
    """The callbacks of one run. As a context manager, it calls `on_run_begin`, and `on_run_end` even after an error.

    Attributes:
        result: The finished run. Set it inside the block.

    Raises:
        ConfigError: An entry is neither a `Callback` nor a function.
    """

    def __init__(self, callbacks: Callbacks, settings: Mapping[str, Any]) -> None:
        if not isinstance(callbacks, Iterable):
            raise ConfigError("`callbacks` must be a list, even for a single callback")
        self._callbacks, self._settings, self._stack = list(callbacks), settings, ExitStack()
        self.result: Run | None = None
        for callback in self._callbacks:
            if isinstance(callback, type) or not (isinstance(callback, Callback) or callable(callback)):
                raise ConfigError(
                    f"callbacks: expected an instance of fleetfed.Callback or a function, got {callback!r}. "
                    "Keras callbacks cannot be used. For EarlyStopping, pass early_stopping=N"
                )

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for callback in self._callbacks:
                if isinstance(callback, Callback):
                    callback.on_run_begin(self._settings)
                    stack.callback(self._end, callback)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def on_round_end(self, row: Row) -> None:
        """Pass a copy of a row to each callback."""
        for callback in self._callbacks:
            (callback.on_round_end if isinstance(callback, Callback) else callback)(dict(row))

    def _end(self, callback: Callback) -> None:
        callback.on_run_end(self.result)


def scalars(row: Mapping[str, Any]) -> dict[str, float]:
    """Return the finite numbers in a round's row, without the round's own number."""
    numbers = {name: value for name, value in row.items() if isinstance(value, int | float) and name != "round"}
    return {name: float(value) for name, value in numbers.items() if math.isfinite(value)}


class TensorBoardCallback(Callback):
    """Write the numbers of each round as TensorBoard scalars, with the round as the step.

    Args:
        log_dir: The directory of the run. Use a new one for each run that you want to compare.

    Raises:
        ConfigError: The ``tensorboard`` extra is not installed.

    Examples:
        Afterward, run ``tensorboard --logdir logs``.

        >>> import fleetfed
        >>> callback = fleetfed.TensorBoardCallback("logs/fedavg")
        >>> run = fleetfed.simulate("digits", "data", rounds=2, callbacks=[callback], progress=False)
    """

    def __init__(self, log_dir: str | Path) -> None:
        extras.require("tensorboard", "tensorboard", purpose="TensorBoardCallback")
        self._directory = Path(log_dir).expanduser()

    def on_run_begin(self, settings: Mapping[str, Any]) -> None:
        """Open an event file."""
        from tensorboard.summary import Writer

        self._writer = Writer(str(self._directory))

    def on_round_end(self, row: Row) -> None:
        """Write the round's numbers."""
        for name, value in scalars(row).items():
            self._writer.add_scalar(name, value, step=row["round"])
        self._writer.flush()

    def on_run_end(self, run: Run | None) -> None:
        """Close the event file."""
        self._writer.close()
