"""Measure this process's memory use, and keep it low on small boards.

The functions that reduce it work on Linux with glibc, and do nothing elsewhere.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import itertools
import os
import resource
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MMAP_THRESHOLD_BYTES: Final = 128 * 1024
_HEAP_REUSE_MMAP_THRESHOLD_BYTES: Final = 1 << 20
_MADV_DONTNEED: Final = 4

_MIN_MODEL_PARAMETERS_TO_TRIM_HEAP: Final = 250_000
"""For a model of at least this size, `trim` frees enough memory to be worth its 20 ms."""
_SMALL_MODEL_CALLS_PER_TRIM: Final = 50
"""Even a small model needs an occasional trim, because Python's free lists otherwise grow by 2 kB per round."""
_trim_calls = itertools.count(1)


def peak_mb() -> float:
    """Return the peak resident memory of this process, in MB (10**6 bytes).

    ``ru_maxrss`` is only a fallback, because it starts at the size of the parent process.
    """
    peak_bytes = _status_bytes(b"VmHWM:")
    if peak_bytes is not None:
        return peak_bytes / 1e6
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak * (1 if sys.platform == "darwin" else 1024) / 1e6


def resident_bytes() -> int:
    """Return the current resident memory of this process, or 0 if the kernel does not report it."""
    return _status_bytes(b"VmRSS:") or 0


def _status_bytes(field: bytes) -> int | None:
    with contextlib.suppress(OSError), open("/proc/self/status", "rb", buffering=0) as status:
        if after_field := status.read().partition(b"\n" + field)[2]:
            return int(after_field.split(maxsplit=1)[0]) * 1024
    return None


def _libc(function: str) -> Any:
    try:
        return getattr(ctypes.CDLL(None), function)
    except (OSError, AttributeError):
        return None


_is_saving_memory = threading.Event()
"""Set in a process that is short of memory. Elsewhere, as in a simulation, trimming costs more than training."""


def configure_allocator(*, reuse: bool = False, reused_bytes: int = _HEAP_REUSE_MMAP_THRESHOLD_BYTES) -> None:
    """Configure malloc to save memory, and let `trim` work. Call this once, before numpy is imported.

    All threads share one heap, and large blocks return to the system when they are freed: by default, glibc makes a
    heap per thread and keeps large blocks. The linear algebra library is limited to one thread, which is enough for a
    device.

    Args:
        reuse: whether to keep small freed blocks. A round copies a small model many times, and fresh pages for each
            copy would cost more time than the computation.
        reused_bytes: the limit of such a block. Twice as much free heap is kept.
    """
    _is_saving_memory.set()
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    mallopt = _libc("mallopt")
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, reused_bytes if reuse else _MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * reused_bytes if reuse else _MMAP_THRESHOLD_BYTES)


def trim(parameters: int = _MIN_MODEL_PARAMETERS_TO_TRIM_HEAP) -> None:
    """Return freed memory to the system, together with pages of program code.

    Most imported code runs only at the start. Its pages are clean copies of files, so they can be dropped: the kernel
    loads those that are needed again from its cache.

    Args:
        parameters: the size of the model that was in memory. For a small one, most calls do nothing.
    """
    if (
        parameters < _MIN_MODEL_PARAMETERS_TO_TRIM_HEAP and next(_trim_calls) % _SMALL_MODEL_CALLS_PER_TRIM
    ) or not _is_saving_memory.is_set():
        return
    gc.collect()
    malloc_trim = _libc("malloc_trim")
    if malloc_trim is not None:
        malloc_trim(0)
    release_clean_pages(parameters)


_clean_mappings: set[str] = set()
"""Lines of ``/proc/self/maps`` whose pages are unchanged and read-only."""


def release_clean_pages(parameters: int) -> None:
    """Drop the resident pages of program code and of read-only file mappings; the kernel loads them again on demand.

    Args:
        parameters: as for `trim`.
    """
    madvise = _libc("madvise")
    if (
        parameters < _MIN_MODEL_PARAMETERS_TO_TRIM_HEAP
        or not _is_saving_memory.is_set()
        or madvise is None
        or not sys.platform.startswith("linux")
    ):
        return
    try:
        candidates = [line for line in Path("/proc/self/maps").read_text().splitlines() if _is_code_or_file(line)]
        if not _clean_mappings.issuperset(candidates):
            _clean_mappings.clear()
            _clean_mappings.update(_unmodified_mappings(Path("/proc/self/smaps").read_text()))
    except OSError:
        return
    for line in candidates:
        if line in _clean_mappings:
            start, end = (int(bound, 16) for bound in line.split(" ", 1)[0].split("-"))
            madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_DONTNEED)


def _is_code_or_file(line: str) -> bool:
    """Return whether a mapping is program code (r-xp) or a read-only file (r--s), such as the model."""
    return line.partition(" ")[2].startswith(("r-xp", "r--s")) and "/" in line


def _unmodified_mappings(smaps: str) -> Iterator[str]:
    """Yield the mappings without modified pages. Dropping a modified page would lose its changes."""
    mapping = ""
    for line in smaps.splitlines():
        key, _, value = line.partition(" ")
        if not key.endswith(":"):
            mapping = line
        elif key == "Anonymous:" and int(value.split()[0]) == 0 and _is_code_or_file(mapping):
            yield mapping
