"""Read the CPU time and memory of other processes from /proc (Linux)."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path

_MAPPING = re.compile(r"^[0-9a-f]+-[0-9a-f]+ ([^\n]*).*?^Rss: +(\d+).*?^Anonymous: +(\d+)", re.MULTILINE | re.DOTALL)


def _stat(pid: int) -> list[str]:
    """Return the fields of ``/proc/PID/stat`` that follow the program's name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def _parents() -> dict[int, int]:
    found = {}
    for directory in Path("/proc").glob("[0-9]*"):
        pid = int(directory.name)
        with contextlib.suppress(OSError):
            found[pid] = int(_stat(pid)[1])
    return found


def children(pid: int) -> list[int]:
    return [child for child, parent in _parents().items() if parent == pid]


def process_tree(pid: int) -> list[int]:
    """Return a process and all its descendants, parents first."""
    parents = _parents()
    tree = [pid]
    for member in tree:
        tree.extend(child for child, parent in parents.items() if parent == member)
    return tree


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used, in seconds."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def tree_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its descendants in seconds, including those that have exited."""
    ticks = 0
    for each in process_tree(pid):
        with contextlib.suppress(OSError):
            ticks += sum(map(int, _stat(each)[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def resident_mb(pids: Iterable[int]) -> float:
    """Return the sum of the processes' resident sizes in MB, which is a cheap upper bound of `combined_mb`."""
    pages = 0
    for each in pids:
        with contextlib.suppress(OSError):
            pages += int(_stat(each)[21])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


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
    """PSS of a process and its descendants as if no other program used their libraries, in MB.

    The kernel's own PSS is lower here, since the benchmark and the broker map the same files.
    """
    return combined_mb(process_tree(pid))


def combined_mb(pids: Iterable[int]) -> float:
    """Return the resident memory of the processes in MB. A file that several of them map counts once."""
    anonymous = 0
    files: dict[tuple[str, ...], int] = {}
    for each in pids:
        with contextlib.suppress(OSError):
            for mapping, resident, own in _MAPPING.findall(Path(f"/proc/{each}/smaps").read_text()):
                anonymous += int(own)
                key = tuple(mapping.split())
                files[key] = max(files.get(key, 0), int(resident) - int(own))
    return (anonymous + sum(files.values())) * 1024 / 1e6
