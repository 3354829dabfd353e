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


def loader() -> Any:
    return torch.utils.data.DataLoader(torch.utils.data.StackDataset(*digits()), 32, shuffle=True)


def predict(module: Any, x: Any) -> Any:
    with torch.no_grad():
        return module.eval()(torch.tensor(x)).numpy()


def with_base(seed: int = 1) -> Any:
    """A random head on a frozen base that depends only on the seed."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        base = cnn(0)[:-1].requires_grad_(False)
    return nn.Sequential(base, nn.Linear(256, 10))


def with_other_base() -> Any:
    return with_base(2)


class Vae(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Linear(64, 8), nn.Linear(4, 64)

    def forward(self, x: Any) -> Any:
        mean, log_variance = self.encoder(x.flatten(1)).chunk(2, dim=1)
        return self.decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp()), mean, log_variance

    def loss(self, outputs: Any, x: Any) -> Any:
        decoded, mean, log_variance = outputs
        divergence = (mean.square() + log_variance.exp() - 1 - log_variance).mean()
        return 4 * (decoded - x.flatten(1)).square().mean() + 0.1 * divergence
