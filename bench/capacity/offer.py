"""What `Examples.offer` costs an application, beside a bare call of `random.random`.

    python -m bench.capacity.offer

Each row offers the same input 200,000 times to a new store. The times are those of the application's thread, on the
wall clock. A kept input is copied, so its time grows with its size.
"""

from __future__ import annotations

import logging
import random
import sqlite3
import tempfile
import time
import timeit
from contextlib import closing
from pathlib import Path

import numpy as np

from fleetfed.device import Examples

COUNT = 200_000
SHAPES = (1, 8, 8, 1), (1, 224, 224, 3)


def measure(shape: tuple[int, ...], *, is_locked: bool) -> str:
    """Return one row of the table."""
    x = np.zeros(shape, np.int8)
    seconds: dict[bool, list[float]] = {False: [], True: []}
    with tempfile.TemporaryDirectory() as directory:
        examples = Examples(directory)
        with closing(sqlite3.connect(Path(directory, "examples.db"), isolation_level=None)) as other:
            if is_locked:
                other.execute("BEGIN EXCLUSIVE")
            for _ in range(COUNT):
                start = time.perf_counter()
                is_kept = examples.offer(x) is not None
                seconds[is_kept].append(time.perf_counter() - start)
        # This waits for the last write.
        examples.label("none", 0)
    dropped, kept = (1e6 * np.median(seconds[each]) for each in (False, True))
    return f"| {shape[1:]} | {'locked' if is_locked else 'free'} | {dropped:.2f} | {kept:.0f} | {len(seconds[True])} |"


def main() -> None:
    """Print the table."""
    logging.disable(logging.WARNING)
    print("| Input | Store | Not kept, median µs | Kept, median µs | Kept at first |\n|---|---|---|---|---|")
    for shape in SHAPES:
        for is_locked in (False, True):
            print(measure(shape, is_locked=is_locked))
    print(f"\nrandom.random: {1e6 * timeit.timeit(random.random, number=COUNT) / COUNT:.2f} µs")


if __name__ == "__main__":
    main()
