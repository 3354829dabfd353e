"""A round of plain FedAvg on a `Job` in PyTorch, with no blends, compression or checks.

Each line of input names a pickled job, its devices and their steps. The answer is the CPU seconds of one round, in the
faster memory format.
"""

from __future__ import annotations

import json
import pickle
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch

from bench.support.steps.job import LEARNING_RATE, Job, compute_loss
from bench.support.steps.on_torch import Operations, tensors_of

_HELD_OUT: Final = 4


def time_round(job: Job, memory_format: Any, devices: int, steps: int) -> float:
    weights, feeds, (labels,) = tensors_of(job, memory_format)
    ((name, x),) = feeds.items()
    parameters, operations = list(weights.values()), Operations()
    began = time.process_time()
    start = [weight.detach().clone() for weight in parameters]
    total = [torch.zeros_like(weight) for weight in start]
    for _ in range(devices):
        with torch.no_grad():
            torch._foreach_copy_(parameters, start)
        optimizer = torch.optim.Adam(parameters, LEARNING_RATE, fused=True)
        for _ in range(steps):
            rows = torch.randperm(len(x))
            optimizer.zero_grad()
            compute_loss(job, operations, weights | {name: x[rows]}, [labels[rows]]).backward()
            optimizer.step()
        with torch.no_grad():
            compute_loss(job, operations, weights | {name: x[:_HELD_OUT]}, [labels[:_HELD_OUT]]).item()
            torch._foreach_add_(total, parameters)
    with torch.no_grad():
        torch._foreach_copy_(parameters, torch._foreach_div(total, devices))
    return time.process_time() - began


def main() -> None:
    torch.set_num_threads(1)
    for line in sys.stdin:
        path, devices, steps = json.loads(line)
        job = pickle.loads(Path(path).read_bytes())
        formats = torch.contiguous_format, torch.channels_last
        fastest = min(formats, key=lambda each: min(time_round(job, each, 1, 2) for _ in range(2)))
        print(time_round(job, fastest, devices, steps), flush=True)


if __name__ == "__main__":
    main()
