"""Convert untrained modules, and save PyTorch's loss and gradient for them. Runs in litert-torch's environment."""

from __future__ import annotations

from typing import Any

import litert_torch
import numpy as np
import torch
from torch import nn


class LastStep(nn.Module):  # type: ignore[misc]
    def forward(self, x: Any) -> Any:
        if isinstance(x, tuple):
            x = x[0]
        return x[:, -1]


def lenet() -> list[Any]:
    features = [nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    return [*features, nn.Flatten(), nn.Linear(400, 84), nn.ReLU(), nn.Linear(84, 6)]


def conv1d() -> list[Any]:
    first = [nn.Conv1d(9, 32, 5, stride=2, padding=2), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.2)]
    second = [nn.Conv1d(32, 32, 3, dilation=2), nn.Hardswish()]
    return [*first, *second, nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(32, 6)]


def gru() -> list[Any]:
    return [nn.GRU(9, 16, batch_first=True), LastStep(), nn.Linear(16, 6)]


def transformer() -> list[Any]:
    return [nn.Linear(9, 16), nn.TransformerEncoderLayer(16, 2, 32, batch_first=True), LastStep(), nn.Linear(16, 6)]


def export_onnx(module: Any, x: Any, name: str) -> None:
    torch.onnx.export(module, (x,), f"{name}.onnx", input_names=["image"], external_data=False)


def export(name: str, layers: list[Any], shape: tuple[int, ...]) -> None:
    module, x, y = nn.Sequential(*layers), torch.randn(16, *shape), torch.randint(6, (16,))
    # This moves the batch statistics.
    module(x)
    litert_torch.convert(module.eval(), (x[:1],)).export(f"{name}.tflite")
    export_onnx(module, x[:1], name)
    loss = nn.functional.cross_entropy(module(x), y)
    loss.backward()
    products = [(each * each.grad).detach().flatten() for each in module.parameters() if each.ndim > 1]
    np.savez(f"{name}.npz", x=x.numpy(), y=y.numpy(), loss=loss.item(), products=torch.cat(products).numpy())


if __name__ == "__main__":
    torch.manual_seed(0)
    export("lenet", lenet(), (3, 32, 32))
    export("conv1d", conv1d(), (9, 128))
    export("gru", gru(), (6, 9))
    export("transformer", transformer(), (6, 9))
    digits = nn.Sequential(nn.Conv2d(1, 16, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(144, 10))
    export_onnx(digits.eval(), torch.zeros(1, 1, 8, 8), "digits")
