"""The built-in server optimizers: FedAvg, FedAvgM, FedAdam, FedYogi and FedAdagrad."""

from __future__ import annotations

import struct
from typing import Final, assert_never

import numpy as np
from numpy.typing import NDArray

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.shared.errors import StorageError

Vector = NDArray[np.float64]
_STATE_HEADER: Final = struct.Struct("<4s16sQI4x")
_STATE_MAGIC: Final = b"FFO1"


class ServerOptimizer:
    """The configured optimizer with its moments: none for FedAvg, ``m`` for Momentum, ``m`` and ``v`` for the others.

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

    Args:
        config: The configuration.
        dimension: Number of weights.
    """

    def __init__(self, config: OptimizerConfig, dimension: int) -> None:
        self._config = config
        self._dimension = dimension
        match config.name:
            case OptimizerName.FEDAVG:
                self._moments: tuple[Vector, ...] = ()
            case OptimizerName.MOMENTUM:
                self._moments = (np.zeros(dimension),)
            case OptimizerName.ADAM | OptimizerName.YOGI | OptimizerName.ADAGRAD:
                self._moments = np.zeros(dimension), np.full(dimension, config.tau * config.tau)
            case _:
                assert_never(config.name)

    def step(self, mean: Vector) -> Vector:
        """Return the step for this round's mean delta (float64, shape (dimension,)), and update the moments.

        Raises:
            ValueError: The mean has the wrong shape, or is not finite. The moments are unchanged.
        """
        _check_mean(mean, self._dimension)
        config = self._config
        match config.name:
            case OptimizerName.FEDAVG:
                return mean * config.learning_rate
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
                if config.name is OptimizerName.YOGI:
                    v -= (1 - config.beta2) * square * np.sign(v - square)
                elif config.name is OptimizerName.ADAGRAD:
                    v += square
                else:
                    v *= config.beta2
                    v += (1 - config.beta2) * square
                return config.learning_rate * m / (np.sqrt(v) + config.tau)
            case _:
                assert_never(config.name)

    def state(self) -> bytes:
        """Return the state that lets `restore` continue bit for bit. Store it with the version that the step made."""
        header = _STATE_HEADER.pack(_STATE_MAGIC, self._config.name.value.encode(), self._dimension, len(self._moments))
        return b"".join((header, *(vector.astype("<f8").tobytes() for vector in self._moments)))

    def restore(self, state: bytes) -> None:
        """Continue from the output of `state`.

        Raises:
            StorageError: It belongs to another optimizer or dimension, or is corrupt; the moments are unchanged.
        """
        name = self._config.name
        dimension = self._dimension
        vectors = len(self._moments)
        if len(state) != _STATE_HEADER.size + 8 * dimension * vectors:
            raise StorageError(
                f"the stored optimizer state ({len(state)} bytes) does not match the {name} optimizer for a "
                f"model with {dimension} weights"
            )
        if state[: _STATE_HEADER.size] != _STATE_HEADER.pack(_STATE_MAGIC, name.value.encode(), dimension, vectors):
            raise StorageError(
                f"the stored state does not match the {name} optimizer for a model with {dimension} weights"
            )
        flat = np.frombuffer(state, dtype="<f8", offset=_STATE_HEADER.size).astype(np.float64)
        if not np.isfinite(flat).all():
            raise StorageError("the stored optimizer state contains NaN or infinity")
        self._moments = tuple(flat[i * dimension : (i + 1) * dimension].copy() for i in range(vectors))


def _check_mean(mean: Vector, dimension: int) -> None:
    if mean.shape != (dimension,) or mean.dtype != np.float64:
        raise ValueError(
            f"the mean delta must be float64 of shape ({dimension},), not {mean.dtype} of shape {mean.shape}"
        )
    if not np.isfinite(mean).all():
        raise ValueError("the mean delta contains NaN or infinity")
