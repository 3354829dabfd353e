"""Time a step in another process, one turn at a time. Requests and answers are lines of JSON."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from bench import ROOT

Step = Callable[[], float]
"""Takes one step, and returns the loss before it."""

_TURN_SECONDS: Final = 0.05
_ONE_THREAD: Final = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")


class Worker:
    """A process that runs `serve`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def open(self, path: Path) -> float:
        """Make it prepare the step of a file, and return the first step's loss."""
        return self.ask(str(path))

    def turn(self) -> float:
        """Return the CPU seconds of a step."""
        return self.ask(None)

    def ask(self, request: Any) -> float:
        """Send a request, and return its answer."""
        assert self.process.stdout is not None
        print(json.dumps(request), file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        if not answer:
            sys.exit(f"{self.process.args!r} has failed. Its error is above.")
        return float(json.loads(answer))


@contextmanager
def started(python: str, *arguments: str, environment: Mapping[str, str] | None = None) -> Iterator[Worker]:
    """Run a module of this package, whose name is the first argument."""
    command = [python, "-m", f"{__package__}.{arguments[0]}", *arguments[1:]]
    variables = {**os.environ, **(environment or {}), **_ONE_THREAD, "TF_CPP_MIN_LOG_LEVEL": "3"}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT, env=variables) as process:
        yield Worker(process)


def serve(prepare: Callable[[Path], list[Step]]) -> None:
    """Answer a `Worker`. If ``prepare`` gives several ways to take the step, the fastest one is timed."""
    step: Step = float
    for line in sys.stdin:
        path = json.loads(line)
        if path is None:
            answer = _seconds(step)
        else:
            ways = prepare(Path(path))
            answer = [way() for way in ways][-1]
            turns = [[_seconds(way) for way in ways] for _ in range(3)]
            best = [min(times) for times in zip(*turns, strict=True)]
            step = ways[best.index(min(best))]
        print(json.dumps(answer), flush=True)


def _seconds(step: Step) -> float:
    # The other sides have had the caches, so the first call does not count.
    step()
    calls = 0
    start = time.process_time()
    while (elapsed := time.process_time() - start) < _TURN_SECONDS:
        step()
        calls += 1
    return elapsed / calls
