"""A Flower client without PyTorch, so that a fleet's processes start fast."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.client import NumPyClient

from fleetfed.device.training.flower import FlowerTrainer


class Regression(NumPyClient):  # type: ignore[misc]
    """Learns y = sum(x) + 1 with a float64 vector and a scalar."""

    def __init__(self, seed: int) -> None:
        self.x = np.random.default_rng(seed).normal(size=(100 * seed, 20))
        self.y = self.x.sum(1) + 1

    def get_parameters(self, config: Any) -> Any:
        return [np.linspace(0.5, 1.5, 20), np.array(0.5)]

    def fit(self, parameters: Any, config: Any) -> Any:
        kernel, bias = parameters
        error = (self.x @ kernel + bias - self.y) * config["rate"]
        return [kernel - error @ self.x / len(error), bias - error.mean()], len(error), {}

    def evaluate(self, parameters: Any, config: Any) -> Any:
        return float(np.square(self.x @ parameters[0] + parameters[1] - self.y).mean()), len(self.y), {}


def trainer(config: Any) -> FlowerTrainer:
    return FlowerTrainer(Regression(config.data.seed).to_client(), {"rate": 0.3})
