"""Modules and data for the tests. A fleet's processes import this file too."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import nn

from fleetfed.sdk.data import datasets


def cnn(dropout: float = 0.1) -> Any:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1, bias=False),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Dropout(dropout),
        nn.Linear(16 * 4 * 4, 10),
    )


def digits() -> tuple[Any, Any]:
    """scikit-learn's digits, shuffled and with the channel first."""
    whole = datasets.digits()
    order = np.random.default_rng(0).permutation(len(whole))
    return whole.x[order].reshape(-1, 1, 8, 8), whole.y[order]


def predict(module: Any, x: Any) -> Any:
    with torch.no_grad():
        return module.eval()(torch.tensor(x)).numpy()
