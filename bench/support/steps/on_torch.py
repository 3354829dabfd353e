"""A `Job` in PyTorch, with its fused Adam, and the faster of its two memory formats for images."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional

from bench.support.steps.job import ADAM_EPSILON, BATCH_NORM_EPSILON, LEARNING_RATE, Job, compute_loss
from bench.support.steps.worker import Step, serve

Pair = tuple[int, int]


class Operations:
    """Images and kernels have TFLite's order of axes. That is only a view, so it does not decide the memory format."""

    add = staticmethod(torch.add)
    relu = staticmethod(torch.relu)
    relu6 = staticmethod(functional.relu6)
    sigmoid = staticmethod(torch.sigmoid)
    maximum = staticmethod(torch.maximum)
    minimum = staticmethod(torch.minimum)
    constant = staticmethod(torch.detach)
    fully_connected = staticmethod(functional.linear)
    mean_squared_error = staticmethod(functional.mse_loss)

    def __init__(self) -> None:
        self._statistics: dict[int, tuple[Any, Any]] = {}

    def conv_2d(self, x: Any, kernel: Any, bias: Any = None, *, strides: Pair, padding: tuple[Pair, Pair]) -> Any:
        x = _channels_first(x)
        (top, bottom), (left, right) = padding
        if (top, left) != (bottom, right):
            x = functional.pad(x, (left, right, top, bottom))
            top = left = 0
        groups = x.shape[1] // kernel.shape[3]
        return _channels_last(functional.conv2d(x, _channels_first(kernel), bias, strides, (top, left), 1, groups))

    def depthwise_conv_2d(self, x: Any, kernel: Any, bias: Any = None, **window: Any) -> Any:
        return self.conv_2d(x, kernel.permute(3, 1, 2, 0), bias, **window)

    def max_pool_2d(self, x: Any, *, size: Pair, strides: Pair) -> Any:
        return _channels_last(functional.max_pool2d(_channels_first(x), size, strides))

    def average_pool_2d(self, x: Any, *, size: Pair, strides: Pair) -> Any:
        return _channels_last(functional.avg_pool2d(_channels_first(x), size, strides))

    def batch_norm(self, x: Any, gamma: Any, beta: Any) -> Any:
        if id(gamma) not in self._statistics:
            self._statistics[id(gamma)] = torch.zeros(len(gamma)), torch.ones(len(gamma))
        mean, variance = self._statistics[id(gamma)]
        y = functional.batch_norm(_channels_first(x), mean, variance, gamma, beta, True, 0.1, BATCH_NORM_EPSILON)
        return _channels_last(y)

    def lstm(self, x: Any, kernel: Any, recurrent: Any, bias: Any) -> Any:
        """Call what `torch.nn.LSTM` calls. Its second bias is zero."""
        state = torch.zeros(1, len(x), recurrent.shape[1])
        weights = [kernel, recurrent, bias, torch.zeros_like(bias)]
        return torch.lstm(x, (state, state), weights, True, 1, 0.0, True, False, True)[1][0]

    def reshape(self, x: Any, *, shape: tuple[int, ...]) -> Any:
        return x.reshape(len(x), *shape)

    def concatenation(self, *parts: Any) -> Any:
        return torch.cat(parts, 1)

    def largest(self, x: Any, axis: int) -> Any:
        return x.amax(axis, keepdim=True)

    def where(self, condition: Any, x: Any) -> Any:
        return x * condition

    def cross_entropy(self, logits: Any, classes: Any) -> Any:
        return functional.cross_entropy(logits, classes.long())

    def binary_cross_entropy_sum(self, logits: Any, targets: Any) -> Any:
        return functional.binary_cross_entropy_with_logits(logits, targets, reduction="sum")


def _channels_first(x: Any) -> Any:
    return x.permute(0, 3, 1, 2)


def _channels_last(x: Any) -> Any:
    return x.permute(0, 2, 3, 1)


def tensors_of(job: Job, memory_format: Any) -> tuple[dict[str, Any], dict[str, Any], list[Any]]:
    """Return a job's weights, feeds and targets."""
    depthwise = {operator.inputs[1] for operator in job.operators if operator.kind == "depthwise_conv_2d"}

    def stored(name: str, values: Any) -> Any:
        tensor = torch.tensor(values)
        if tensor.ndim != 4:
            return tensor
        if name in depthwise:
            return tensor.permute(3, 0, 1, 2).contiguous().permute(1, 2, 3, 0)
        return _channels_last(_channels_first(tensor).contiguous(memory_format=memory_format))

    weights = {name: stored(name, values).requires_grad_() for name, values in job.weights.items()}
    feeds = {name: stored(name, values) for name, values in job.feeds.items()}
    return weights, feeds, [torch.tensor(values) for values in job.targets]


def _step(job: Job, memory_format: Any) -> Step:
    weights, feeds, targets = tensors_of(job, memory_format)
    tensors = weights | feeds
    optimizer = torch.optim.Adam(weights.values(), LEARNING_RATE, eps=ADAM_EPSILON, fused=True)
    operations = Operations()

    def step() -> float:
        optimizer.zero_grad()
        loss = compute_loss(job, operations, tensors, targets)
        loss.backward()
        optimizer.step()
        return float(loss.detach())

    return step


def prepare(path: Path) -> list[Step]:
    job = pickle.loads(path.read_bytes())
    return [_step(job, memory_format) for memory_format in (torch.contiguous_format, torch.channels_last)]


if __name__ == "__main__":
    torch.set_num_threads(1)
    serve(prepare)
