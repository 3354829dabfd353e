"""Give a small sequential Keras classifier's weights to PyTorch, although no environment has both."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np


def save_layers(model: Any, path: Path) -> None:
    """Write the kinds and the weights of a model's layers. A dropout's rate counts as its weight."""
    arrays = {"kinds": np.array([type(layer).__name__ for layer in model.layers])}
    for number, layer in enumerate(model.layers):
        weights = [np.array(layer.rate)] if hasattr(layer, "rate") else layer.get_weights()
        arrays |= {f"{number}.{position}": weight for position, weight in enumerate(weights)}
    arrays["has_relu"] = np.array([layer.get_config().get("activation") == "relu" for layer in model.layers])
    np.savez(path, allow_pickle=False, **arrays)


def load_twin(path: Path) -> Any:
    """Return a module that computes the logits of a saved model. It takes the channels last, as Keras does."""
    import torch
    from torch import nn

    class ChannelsLast(nn.Sequential):  # type: ignore[misc]
        def forward(self, x: Any) -> Any:
            return super().forward(x.movedim(-1, 1)).movedim(1, -1)

    def with_weights(layer: Any, weights: list[Any]) -> Any:
        with torch.no_grad():
            for tensor, values in zip(layer.state_dict().values(), weights, strict=False):
                tensor.copy_(values)
        return layer

    arrays = np.load(path)
    layers = []
    for number, kind in enumerate(arrays["kinds"]):
        weights = [torch.tensor(arrays[name]) for name in arrays if name.startswith(f"{number}.")]
        if kind == "Dense":
            layers.append(with_weights(nn.Linear(*weights[0].shape), [weights[0].T, weights[1]]))
        elif kind.startswith("Conv"):
            kernel = weights[0].movedim((-1, -2), (0, 1))
            convolution = getattr(nn, f"Conv{kind[4]}d")(kernel.shape[1], len(kernel), kernel.shape[2:])
            layers.append(ChannelsLast(with_weights(convolution, [kernel, weights[1]])))
        elif kind == "BatchNormalization":
            layers.append(ChannelsLast(with_weights(nn.BatchNorm1d(len(weights[0]), eps=1e-3), weights)))
        elif kind.startswith("MaxPooling"):
            layers.append(ChannelsLast(getattr(nn, f"MaxPool{kind[-2]}d")(2)))
        else:
            layers.append(getattr(nn, kind)(*map(float, weights)))
        if arrays["has_relu"][number]:
            layers.append(nn.ReLU())
    return nn.Sequential(*layers)
