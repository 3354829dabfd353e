"""SCAFFOLD: devices correct their gradients for client drift with control variates.

Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", algorithm 1 with option II.
A real fleet cannot run SCAFFOLD, because it would need to send a second vector in each direction.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import Optimizer, Robust

if TYPE_CHECKING:
    from fleetfed.device.training.trainer import Trained, TrainingTask

Floats = NDArray[np.float32]


@dataclass(frozen=True, slots=True, eq=False)
class ControlVariates:
    """Estimates of gradients, float32 of shape (parameters,); all start at 0.

    Attributes:
        fleet: the paper's ``c``, the mean of all devices' variates.
        devices: the paper's ``c_i``, by device id.
    """

    fleet: Floats | float = 0.0
    devices: Mapping[str, Floats] = field(default_factory=dict)

    def correction(self, device: str, parameters: int) -> Floats:
        """Return what a device adds to each of its gradients."""
        return np.zeros(parameters, dtype=np.float32) + self.fleet - self.devices.get(device, 0.0)

    def updated(self, new: Mapping[str, Floats], *, devices: int) -> ControlVariates:
        """Return the variates after a round in which some of the fleet's devices computed new ones."""
        change = sum(new[name] - self.devices.get(name, 0.0) for name in sorted(new))
        return ControlVariates(np.asarray(self.fleet + change / devices, dtype=np.float32), {**self.devices, **new})


def device_variate(task: TrainingTask, trained: Trained) -> Floats | None:
    """Return a device's new variate, the mean of its gradients in this training; None without a correction."""
    if task.correction is None:
        return None
    return trained.delta / np.float32(-max(trained.steps, 1) * task.training.learning_rate) - task.correction


def check_scaffold(config: RoundConfig, card: ModelCard) -> None:
    """Check that SCAFFOLD is compatible with the settings.

    Raises:
        ConfigError: SCAFFOLD is not compatible with them.
    """
    training = config.training.for_round(1, card.optimizer)
    if training.optimizer is not Optimizer.SGD or training.momentum:
        raise ConfigError("`scaffold` requires plain SGD. Pass optimizer='sgd', momentum=0")
    if config.privacy or config.aggregation.robust is not Robust.NONE:
        raise ConfigError("`scaffold` sends full control variates, so it cannot be used with `privacy` or `robust`")
