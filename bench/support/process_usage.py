"""Read the CPU time and memory of other processes from /proc (Linux)."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

_MAPPING = re.compile(r"^[0-9a-f]+-[0-9a-f]+ ([^\n]*).*?^Rss: +(\d+).*?^Anonymous: +(\d+)", re.MULTILINE | re.DOTALL)


def children(pid: int) -> list[int]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(int(stat.parent.name))
    return found


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mb(pid: int, key: str, file: str = "smaps_rollup") -> float:
    """Return the sum of the field ``key`` over a process and its children, in MB."""
    total = 0
    for each in (pid, *children(pid)):
        with contextlib.suppress(OSError):
            lines = Path(f"/proc/{each}/{file}").read_text().splitlines()
            total += sum(int(line.split()[1]) for line in lines if line.startswith(f"{key}:"))
    return total * 1024 / 1e6


def peak_megabytes(pid: int) -> float:
    """Return the peak resident memory of a process in MB; raise `OSError` if it has exited."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM"):
            return int(line.split()[1]) * 1024 / 1e6
    raise ProcessLookupError(f"cannot read the peak memory of process {pid}, because it has exited; check its log")


def pss_alone_mb(pid: int) -> float:
    """PSS of a process and its children as if no other program used their libraries, in MB.

    The kernel's own PSS is lower here, since the benchmark and the broker map the same files.
    """
    anonymous, files = 0, dict[tuple[str, ...], int]()
    for each in (pid, *children(pid)):
        with contextlib.suppress(OSError):
            for mapping, resident, own in _MAPPING.findall(Path(f"/proc/{each}/smaps").read_text()):
                anonymous += int(own)
                key = tuple(mapping.split())
                files[key] = max(files.get(key, 0), int(resident) - int(own))
    return (anonymous + sum(files.values())) * 1024 / 1e6
