"""Covers convolutions and their gradients, against NumPy in float64, for each way in which they are written."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from fleetfed.models.autodiff.convolutions import convolve
from fleetfed.models.autodiff.graph import File, Graph
from fleetfed.models.autodiff.tensor import Tensor, backward, watch
from fleetfed.models.autodiff.windows import Window
from fleetfed.shared.model.runtime.installed import make_interpreter

TOLERANCE = 5e-6
SAME = ((1, 1), (1, 1))


def expected_results(x, kernel, bias, grad, window, depthwise):
    """Apply the definition, one tap and one position at a time."""
    if depthwise:
        kernel = np.eye(len(bias))[:, None, None, :] * kernel
    results = {"y": np.zeros(grad.shape) + bias, "x": np.zeros(x.shape), "kernel": np.zeros(kernel.shape)}
    for down, across, row, column in itertools.product(*map(range, (*grad.shape[1:3], *window.size))):
        top = down * window.strides[0] + row * window.dilations[0] - window.padding[0][0]
        left = across * window.strides[1] + column * window.dilations[1] - window.padding[1][0]
        if 0 <= top < x.shape[1] and 0 <= left < x.shape[2]:
            results["y"][:, down, across] += x[:, top, left] @ kernel[:, row, column].T
            results["x"][:, top, left] += grad[:, down, across] @ kernel[:, row, column]
            results["kernel"][:, row, column] += grad[:, down, across].T @ x[:, top, left]
    if depthwise:
        results["kernel"] = np.einsum("cijc->ijc", results["kernel"])
    return results | {"bias": grad.sum((0, 1, 2))}


def check(shape, filters, window, learning=("x", "kernel", "bias")):
    """Compare one convolution, which is depthwise if there are no ``filters``."""
    rng = np.random.default_rng(0)
    file = File()
    graph = Graph(file, shape[0], shares_memory=True)
    shapes = {"x": shape, "kernel": (filters or 1, *window.size, shape[3]), "bias": (filters or shape[3],)}
    tensors = {name: Tensor.of(graph, graph.input(name, each)) for name, each in shapes.items()}
    results = {}
    for name in learning:
        watch(tensors[name], lambda gradient, name=name: results.update({name: gradient}))
    y = results["y"] = convolve(*tensors.values(), window, depthwise=not filters)
    backward(y, Tensor.of(graph, graph.input("grad", y.shape)))
    graph.add_signature("step", list(graph.inputs), {name: (each * 1.0).value for name, each in results.items()})
    data = file.encode()

    feeds = {name: rng.normal(size=value.shape).astype(np.float32) for name, value in graph.inputs.items()}
    expected = expected_results(*(each.astype(np.float64) for each in feeds.values()), window, not filters)
    for delegate in (True, False):
        actual = make_interpreter(model_content=data, delegate=delegate).get_signature_runner()(**feeds)
        for name in ("y", *learning):
            error = np.linalg.norm(actual[name].ravel() - expected[name].ravel())
            assert error <= TOLERANCE * np.linalg.norm(expected[name]), (name, shape, filters, window, delegate)


CASES = {
    "patches selected by a convolution": ((3, 9, 7, 3), 5, Window((3, 3), (2, 2), padding=((1, 1), (0, 1)))),
    "selected patches in chunks": ((71, 16, 16, 1), 2, Window((7, 5))),
    "kept patches": ((3, 6, 5, 7), 5, Window((3, 3), padding=SAME)),
    "shared patches": ((3, 6, 5, 8), 12, Window((3, 3), padding=SAME)),
    "shared patches of one filter": ((3, 6, 5, 8), 1, Window((3, 3))),
    "shared patches with dilation": ((2, 9, 8, 12), 9, Window((2, 3), dilations=(3, 2), padding=((0, 2), (1, 0)))),
    "shared patches with wide padding": ((2, 4, 4, 8), 8, Window((3, 3), padding=((4, 3), (-1, 5)))),
    "shared patches in uneven chunks": ((31, 8, 8, 16), 24, Window((3, 3), padding=SAME)),
    "strides in chunks": ((39, 14, 14, 16), 48, Window((3, 3), (2, 2), padding=((0, 1), (0, 1)))),
    "strides longer than the kernel": ((2, 10, 9, 40), 3, Window((2, 1), (3, 4))),
    "strides with dilation": ((2, 12, 11, 8), 8, Window((3, 3), (2, 3), (2, 2), SAME)),
    "depthwise": ((3, 6, 5, 8), 0, Window((3, 3), padding=SAME)),
    "depthwise with strides": ((3, 7, 6, 5), 0, Window((5, 3), (2, 2), padding=((2, 2), (0, 1)))),
    "depthwise with more channels than the runtime takes": ((49, 3, 3, 100), 0, Window((3, 3), padding=SAME)),
}


@pytest.mark.parametrize("case", CASES)
def test_convolution_and_its_gradients_match_numpy(case):
    check(*CASES[case])


@pytest.mark.parametrize("learning", ["x", "kernel"])
@pytest.mark.parametrize("case", ["shared patches", "strides with dilation", "depthwise with strides"])
def test_one_operand_learns_alone(case, learning):
    check(*CASES[case], learning=(learning,))


@pytest.mark.long
def test_random_convolutions_match_numpy():
    rng = np.random.default_rng(1)
    for _ in range(150):
        size, strides, dilations = (tuple(rng.integers(1, limit, 2).tolist()) for limit in (5, 4, 3))
        padding = tuple(map(tuple, rng.integers(0, 4, (2, 2)).tolist()))
        window = Window(size, strides if rng.random() < 0.6 else (1, 1), dilations, padding)
        lengths = [max(window.span(axis) - sum(padding[axis]), 0) + int(rng.integers(1, 7)) for axis in (0, 1)]
        shape = (int(rng.integers(1, 4)), *lengths, int(rng.choice([1, 3, 20])))
        check(shape, int(rng.choice([0, 1, 6, 20])), window)
