"""The built-in server optimizers: Nesterov's momentum, FedAvg, FedAvgM, FedAdam, FedYogi and FedAdagrad."""

from __future__ import annotations

import struct
from typing import Final, assert_never

import numpy as np
from numpy.typing import NDArray

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.shared.errors import StorageError

Vector = NDArray[np.float64]
_STATE_HEADER: Final = struct.Struct("<4s16sQII")
"""The magic number, the name, the dimension, the number of moments, and the rounds since Nesterov's last restart."""
_STATE_MAGIC: Final = b"FFO1"


class ServerOptimizer:
    """The configured optimizer with its moments: none for FedAvg, ``m`` and ``v`` for the adaptive ones, else ``m``.

    Reddi et al. 2021, "Adaptive Federated Optimization" (ICLR), algorithms 1 and 2: the mean delta is used as a
    pseudo-gradient that points downhill. With the mean delta ``d`` of a round, elementwise::

        FedAvg    step = lr * d
        Momentum  m <- beta1 * m + d                                step = lr * m
        Adam      m <- beta1 * m + (1 - beta1) * d
                  v <- beta2 * v + (1 - beta2) * d**2               step = lr * m / (sqrt(v) + tau)
        Yogi      m as Adam
                  v <- v - (1 - beta2) * d**2 * sign(v - d**2)      step = lr * m / (sqrt(v) + tau)
        Adagrad   m as Adam
                  v <- v + d**2                                     step = lr * m / (sqrt(v) + tau)

    ``m`` starts at 0 and ``v`` at ``tau**2``, the minimum that algorithm 2 requires. As in the paper, there is no bias
    correction. The result is a step instead of new weights, because the patch may only approximate the step.

    Nesterov's momentum (Nesterov 1983) restarts whenever a round's mean turns against it (O'Donoghue and Candès 2015,
    "Adaptive Restart for Accelerated Gradient Schemes"). With the number ``k`` of rounds since the last restart::

        Nesterov  k <- 0 if dot(d, m) <= 0
                  m <- beta(k - 1) * m + d                          step = lr * (d + beta(k) * m)
                  beta(k) = min(beta1, max(k, 0) / (k + 3))

    The step of a restart is FedAvg's own. So a fleet whose rounds keep disagreeing runs plain FedAvg.

    Args:
        name: The optimizer. It replaces ``config.name``, which may be unset.
        config: Its settings.
        dimension: Number of weights.
    """

    def __init__(self, name: OptimizerName, config: OptimizerConfig, dimension: int) -> None:
        self._name = name
        self._config = config
        self._dimension = dimension
        self._rounds_since_restart = 0
        match name:
            case OptimizerName.FEDAVG:
                self._moments: tuple[Vector, ...] = ()
            case OptimizerName.NESTEROV | OptimizerName.MOMENTUM:
                self._moments = (np.zeros(dimension),)
            case OptimizerName.ADAM | OptimizerName.YOGI | OptimizerName.ADAGRAD:
                self._moments = np.zeros(dimension), np.full(dimension, config.tau * config.tau)
            case _:
                assert_never(name)

    def step(self, mean: Vector) -> Vector:
        """Return the step for this round's mean delta (float64, shape (dimension,)), and update the moments.

        Raises:
            ValueError: The mean has the wrong shape, or is not finite. The moments are unchanged.
        """
        _check_mean(mean, self._dimension)
        config = self._config
        match self._name:
            case OptimizerName.FEDAVG:
                return mean * config.learning_rate
            case OptimizerName.NESTEROV:
                (m,) = self._moments
                # Not np.dot, because its rounding depends on the processor and on the number of threads.
                agrees = (mean * m).sum() > 0
                rounds = self._rounds_since_restart if agrees else 0
                m *= self._nesterov_coefficient(rounds - 1)
                m += mean
                self._rounds_since_restart = rounds + 1
                return (mean + self._nesterov_coefficient(rounds) * m) * config.learning_rate
            case OptimizerName.MOMENTUM:
                (m,) = self._moments
                m *= config.beta1
                m += mean
                return m * config.learning_rate
            case OptimizerName.ADAM | OptimizerName.YOGI | OptimizerName.ADAGRAD:
                m, v = self._moments
                m *= config.beta1
                m += (1 - config.beta1) * mean
                square = mean * mean
                if self._name is OptimizerName.YOGI:
                    v -= (1 - config.beta2) * square * np.sign(v - square)
                elif self._name is OptimizerName.ADAGRAD:
                    v += square
                else:
                    v *= config.beta2
                    v += (1 - config.beta2) * square
                return config.learning_rate * m / (np.sqrt(v) + config.tau)
            case _:
                assert_never(self._name)

    def _nesterov_coefficient(self, rounds: int) -> float:
        return min(self._config.beta1, max(rounds, 0) / (rounds + 3))

    @property
    def has_accelerated(self) -> bool:
        """Whether Nesterov's momentum has added to the last step."""
        return self._rounds_since_restart > 1

    def restart(self) -> None:
        """Make Nesterov's next step a restart, which forgets the momentum. Other optimizers have no restarts."""
        self._rounds_since_restart = 0

    def state(self) -> bytes:
        """Return the state that lets `restore` continue bit for bit. Store it with the version that the step made."""
        header = self._header(self._rounds_since_restart)
        return b"".join((header, *(vector.astype("<f8").tobytes() for vector in self._moments)))

    def restore(self, state: bytes) -> None:
        """Continue from the output of `state`.

        Raises:
            StorageError: It belongs to another optimizer or dimension, or is corrupt; the moments are unchanged.
        """
        name = self._name
        dimension = self._dimension
        vectors = len(self._moments)
        if len(state) != _STATE_HEADER.size + 8 * dimension * vectors:
            raise StorageError(
                f"the stored optimizer state ({len(state)} bytes) does not match the {name} optimizer for a "
                f"model with {dimension} weights"
            )
        *_, rounds_since_restart = _STATE_HEADER.unpack_from(state)
        if not state.startswith(self._header(rounds_since_restart)):
            raise StorageError(
                f"the stored state does not match the {name} optimizer for a model with {dimension} weights"
            )
        flat = np.frombuffer(state, dtype="<f8", offset=_STATE_HEADER.size).astype(np.float64)
        if not np.isfinite(flat).all():
            raise StorageError("the stored optimizer state contains NaN or infinity")
        self._moments = tuple(flat[i * dimension : (i + 1) * dimension].copy() for i in range(vectors))
        self._rounds_since_restart = rounds_since_restart

    def _header(self, rounds_since_restart: int) -> bytes:
        name = self._name.value.encode()
        return _STATE_HEADER.pack(_STATE_MAGIC, name, self._dimension, len(self._moments), rounds_since_restart)


def _check_mean(mean: Vector, dimension: int) -> None:
    if mean.shape != (dimension,) or mean.dtype != np.float64:
        raise ValueError(
            f"the mean delta must be float64 of shape ({dimension},), not {mean.dtype} of shape {mean.shape}"
        )
    if not np.isfinite(mean).all():
        raise ValueError("the mean delta contains NaN or infinity")
