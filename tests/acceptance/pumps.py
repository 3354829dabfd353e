"""Pumps that publish SKAB's readings, or generated ones, as the sensor tutorial describes them."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import numpy as np

from tests.acceptance.machine import Machine

_HISTORY: Final = 400
"""SKAB's leaderboard trains on this many rows of each run."""
_RUNS: Final = range(7, 16)
"""The last nine runs in which the inlet valve closes."""


@dataclass(frozen=True)
class Recording:
    """Rows of flow and current, one per second, before and during a fault."""

    normal: np.ndarray
    fault: np.ndarray


def recordings() -> list[Recording]:
    """Return nine recordings, and print where they are from."""
    path = Path(os.environ.get("FLEETFED_DATASETS", ""), "skab.npz")
    if not path.exists():
        print("The readings are GENERATED. For real ones, set FLEETFED_DATASETS to a directory with skab.npz.")
        draw = np.random.default_rng(0).normal
        return [Recording(draw((32, 1), (0.4, 0.2), (570, 2)), draw((27, 1), (0.4, 0.2), (400, 2))) for _ in _RUNS]
    print("The readings are SKAB's.")
    found = []
    with np.load(path) as data:
        columns = [list(data["channels"]).index(each) for each in ("Volume Flow RateRMS", "Current")]
        run_of_row = np.repeat(data["runs"], data["lengths"])
        for number in _RUNS:
            rows = run_of_row == f"valve1-{number}"
            values = data["values"][rows][:, columns]
            is_fault = data["anomaly"][rows]
            found.append(Recording(values[: is_fault.argmax()], values[is_fault]))
    return found


def wait_until_online(machine: Machine, tasks: int) -> None:
    """Wait until this many tasks listen at a machine's broker, so that none misses a pump's history."""
    machine.wait(f"""mosquitto_sub -t 'fleetfed/+/status' -C {tasks} -W 2 | grep -c '"online": true' | grep {tasks}""")


class Pump:
    """Publishes a recording's history at once, and then a row per second. It reconnects after a reboot."""

    def __init__(self, container: str, name: str, recording: Recording) -> None:
        self.name = name
        self.has_dead_ammeter = False
        self._command = ("docker", "exec", "-i", container, "mosquitto_pub", "-l", "-t", f"plant/{name}/sensors")
        self._recording = recording
        self._rows = itertools.cycle(recording.normal)
        self._time = int(time.time()) - _HISTORY
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close_valve(self) -> None:
        """Continue with the recording's fault."""
        self._rows = itertools.cycle(self._recording.fault)

    def open_valve(self) -> None:
        """Continue with the recording's normal rows."""
        self._rows = itertools.cycle(self._recording.normal)

    def close(self) -> None:
        """Stop publishing."""
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(1):
            client = subprocess.Popen(self._command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0)
            assert client.stdin is not None
            with suppress(BrokenPipeError), client:
                self._publish(client.stdin)
                client.terminate()

    def _publish(self, pipe: IO[bytes]) -> None:
        while not self._closed.wait(max(0.01, self._time - time.time())):
            flow, current = next(self._rows).tolist()
            if self.has_dead_ammeter:
                current = None
            stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._time))
            self._time += 1
            pipe.write(json.dumps({"time": stamp, "flow": flow, "motor": {"current": current}}).encode() + b"\n")
