"""Restore the batch normalization that a converter has folded into convolutions. `write_back` folds it again."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.autodiff.graph import File, Graph
from fleetfed.models.autodiff.program import Weight
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.layers import Layer
from fleetfed.models.importer.network import Network, Node
from fleetfed.models.importer.replay import Replay
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import Input, TensorKind
from fleetfed.shared.model.ordinary.write_back import BATCH_NORM_EPSILON, BIAS_ROLE, KERNEL_ROLE
from fleetfed.shared.model.pixels import picture_shape
from fleetfed.shared.model.runtime.installed import make_interpreter

_MIN_PICTURE_SIDE_PIXELS: Final = 8
_MAX_PICTURE_ASPECT_RATIO: Final = 4


def takes_only_pictures(inputs: Sequence[Input]) -> bool:
    """Return whether restoring the normalization is safe for a model with these inputs.

    Rounds can replace the restored statistics by the fleet's. That adapts a model to other cameras. But sensor
    models often never had the layer, and the statistics of a few machines or wearers make them worse for all others.
    """
    return all(map(_is_picture, inputs))


def _is_picture(model_input: Input) -> bool:
    picture = picture_shape(model_input.shape)
    if picture is None:
        return False
    # Two-dimensional convolutions also read sensor windows, as narrow strips such as (128, 3, 1).
    short_side, long_side = sorted((picture.height, picture.width))
    if short_side < _MIN_PICTURE_SIDE_PIXELS or long_side > _MAX_PICTURE_ASPECT_RATIO * short_side:
        return False
    if picture.channels > 1:
        return True
    # A spectrogram has one channel too, so only a pixel range shows a gray picture.
    if model_input.pixels is not None:
        return model_input.pixels.is_known
    return bool(model_input.range) and len(model_input.shape) == 3


def can_normalize(network: Network, layer: Layer) -> bool:
    """Return whether a layer is a convolution into whose kernel and bias a normalization can be folded."""
    node = layer.nodes[0]
    if node.kind not in ("CONV_2D", "DEPTHWISE_CONV_2D") or len(layer.nodes) > 1:
        return False
    # Exclude a 1x1 output: its statistics over a small batch are too noisy.
    return (
        layer.weights.keys() == {KERNEL_ROLE, BIAS_ROLE} and math.prod(network.tensors[node.outputs[0]].shape[:-1]) > 1
    )


def restore(network: Network, layers: Sequence[Layer], examples: Sequence[Sequence[Array]]) -> dict[str, Weight]:
    """Return batch normalization weights for each eligible layer, initialized to leave its output unchanged.

    Args:
        network: a network with resolved shapes.
        layers: the hidden layers that learn.
        examples: inputs like the network's original training data. Each example has one array per model input.
    """
    layers = [layer for layer in layers if can_normalize(network, layer)]
    if not layers:
        return {}
    runner = _make_measuring_runner(network, layers)
    sums: dict[str, NDArray[np.float64]] = {}
    for example in examples:
        feeds = {
            str(position): np.asarray(values, np.float32).reshape(1, -1) for position, values in enumerate(example)
        }
        outputs = runner(**feeds)
        for name, pixels in outputs.items():
            moments = np.array([pixels.mean(0, np.float64), np.square(pixels).mean(0, np.float64)])
            sums[name] = sums.get(name, 0) + moments
    weights = {}
    for layer in layers:
        mean, squares = sums[layer.name] / len(examples)
        variance = np.maximum(squares - mean**2, 0).astype(np.float32)
        weights[f"{layer.name}/gamma"] = Weight(np.sqrt(variance + np.float32(BATCH_NORM_EPSILON)))
        weights[f"{layer.name}/beta"] = Weight(mean.astype(np.float32))
        weights[f"{layer.name}/moving_mean"] = Weight(mean.astype(np.float32), TensorKind.MEAN)
        weights[f"{layer.name}/moving_variance"] = Weight(variance, TensorKind.VARIANCE)
    return weights


def _make_measuring_runner(network: Network, layers: Sequence[Layer]) -> Any:
    """Return a function that computes each layer's pre-activation output for one example."""
    file = File()
    names = {layer.nodes[0].number: layer.name for layer in layers}
    measured = {}
    graph = Graph(file)

    def measure(node: Node, y: Tensor) -> Tensor:
        if node.number in names:
            measured[names[node.number]] = y.reshape(-1, y.shape[-1]).value
        return y

    replay = Replay(network, graph, before_activation=measure)
    for position, number in enumerate(network.inputs.values()):
        size = math.prod(network.tensors[number].shape)
        replay.feed({number: Tensor.of(graph, graph.input(str(position), (size,), batched=True))})
    replay.compute(layer.nodes[0].outputs[0] for layer in layers)
    graph.add_signature("measure", list(graph.inputs), measured)
    return make_interpreter(model_content=file.encode()).get_signature_runner()
