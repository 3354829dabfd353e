"""Update the global model with a custom server optimizer."""

from __future__ import annotations

import io
from typing import Any, Protocol, Self

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.plugins import load_function

_NUMERIC_TYPES = (np.ndarray, np.number, int, float)


class Strategy(Protocol):
    """A server optimizer. It sees only the fleet's mean, which is all that secure aggregation reveals."""

    def step(self, mean: NDArray[np.float64]) -> Any:
        """Return the weight change for a round's mean delta. Both arrays have the shape (parameters,)."""


class CustomOptimizer:
    """A `Strategy` that keeps its own state, as in a simulation."""

    has_accelerated = False
    """Only Nesterov's momentum accelerates a step."""

    def __init__(self, strategy: Strategy) -> None:
        if not callable(getattr(strategy, "step", None)):
            raise ConfigError(f"server optimizer: {type(strategy).__name__} has no step(mean) method")
        self._strategy = strategy

    def step(self, mean: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the strategy's step.

        Raises:
            ConfigError: It failed, or its step is not finite or has another shape.
        """
        name = f"{type(self._strategy).__name__}.step"
        try:
            step = np.array(self._strategy.step(mean), dtype=np.float64)
        # The user's code may raise anything.
        except (Exception, SystemExit) as error:
            raise ConfigError(f"{name} failed: {type(error).__name__}: {error}") from error
        if step.shape != mean.shape or not np.isfinite(step).all():
            problem = "NaN or infinity" if step.shape == mean.shape else f"an array of shape {step.shape}"
            raise ConfigError(f"{name} must return {mean.size} finite numbers, but it returned {problem}")
        return step

    def restart(self) -> None:
        """Do nothing, because only Nesterov's momentum has restarts."""

    def state(self) -> bytes:
        """Return an empty state, because the strategy keeps its own."""
        return b""

    def restore(self, state: bytes) -> None:
        """Do nothing, because the strategy keeps its own state."""


class StoredOptimizer(CustomOptimizer):
    """A `Strategy` that is recreated for every step, so that a restart or a rollback cannot change its behavior.

    Its state consists of the attributes that steps have changed. These attributes are stored with each version. Pickle
    is not used, because it would let anyone who can write to the database run code.
    """

    def __init__(self, strategy: Strategy) -> None:
        super().__init__(strategy)
        if not hasattr(strategy, "__dict__"):
            raise ConfigError(
                f"server optimizer: {type(strategy).__name__} has no __dict__, so its state cannot be saved. "
                "Remove __slots__."
            )
        self._initial = {name: _fingerprint(value) for name, value in vars(strategy).items()}

    @classmethod
    def load(cls, factory: str) -> Self:
        """Call ``module:factory``.

        Raises:
            ConfigError: It cannot be imported, fails, or does not return a strategy.
        """
        create_strategy = load_function(factory)
        try:
            strategy = create_strategy()
        # The user's code may raise anything.
        except (Exception, SystemExit) as error:
            raise ConfigError(f"optimizer.factory {factory} failed: {type(error).__name__}: {error}") from error
        return cls(strategy)

    def state(self) -> bytes:
        """Return the changed attributes.

        Raises:
            ConfigError: One of them is neither a number nor a numeric array.
        """
        file = io.BytesIO()
        for name, value in sorted(vars(self._strategy).items()):
            if _fingerprint(value) == self._initial.get(name):
                continue
            if not isinstance(value, _NUMERIC_TYPES):
                kind = type(value).__name__
                raise ConfigError(
                    f"server optimizer: {name} has type {kind}, but only numbers and arrays can be stored "
                    "between rounds"
                )
            np.save(file, name)
            np.save(file, value, allow_pickle=False)
        return file.getvalue()

    def restore(self, state: bytes) -> None:
        """Set the attributes that `state` returned."""
        file = io.BytesIO(state)
        while file.tell() < len(state):
            name = str(np.load(file))
            value = np.load(file)
            setattr(self._strategy, name, value if value.ndim else value.item())


def _fingerprint(value: object) -> object:
    return value.tobytes() if isinstance(value, np.ndarray) else repr(value)
