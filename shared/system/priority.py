"""Give a helper process a lower priority than its service. If a sandbox forbids that, a warning is logged."""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path

_log = logging.getLogger(__name__)


def lower(niceness: int) -> None:
    """Add to the niceness of this process."""
    try:
        os.nice(niceness)
    except OSError as error:
        _log.warning("a helper process cannot lower its CPU priority: %s. Allow the system call setpriority", error)


def offer_to_oom_killer(score: int) -> None:
    """Make Linux prefer to kill this process when memory runs out. The highest ``score`` is 1000."""
    if sys.platform != "linux":
        return
    try:
        Path("/proc/self/oom_score_adj").write_text(str(score))
    except OSError as error:
        _log.warning("if memory runs out, the kernel may kill the service instead of its helper process: %s", error)
