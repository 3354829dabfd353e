"""Decide when a timer-started process should exit (``--once``). No I/O.

The processes of a fleet start in any order and stop from the top down: the coordinator when no round is open or due,
and each member when its node has stopped. A process with work never exits. One without work waits for a limited time.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Final

from fleetfed.shared.errors import NotReadyError

if TYPE_CHECKING:
    from fleetfed.shared.wire.messages import Presence

QUIET = 3.0
"""Seconds without work after which a program exits: after a connection, retained messages arrive one by one."""
POLL: Final = 0.1
"""Seconds between two calls of `IdleWatch.is_over`."""
WAIT: Final = 60.0
"""Default of ``--wait``, in seconds."""
WAIT_HELP: Final = "how long to wait for the broker and for services that start later"


class Workload(IntEnum):
    """The pending work of a process, from least to most."""

    NONE = 0
    EXPECTED = 1
    """Work may come from a program that has not started or not finished yet."""
    BUSY = 2


class IdleWatch:
    """Measures how long a process has had no work.

    Args:
        wait: maximum seconds to wait for a connection or for expected work.
        now: milliseconds of a monotonic clock.

    Attributes:
        wait: the same in milliseconds.
    """

    def __init__(self, wait: float, *, now: int) -> None:
        self.wait = round(1000 * wait)
        self._started = self._ready = self._active = now

    def expected_from(self, node: Presence | None, *, now: int, fleet_time: int) -> Workload:
        """Return whether a member can expect work from its node, given the node's last presence."""
        # This import is late because command lines read the constants above, and `--help` must start fast.
        from fleetfed.shared.wire.messages import MemberState

        if node is None:
            return Workload.EXPECTED
        # A node that runs all the time has published its plan, if it has one.
        resident = node.state is MemberState.READY and not node.on_demand
        # A goodbye from before this process's start belongs to the timer's last run.
        finished = node.state is MemberState.SLEEPING and fleet_time - node.since <= now - self._started
        return Workload.NONE if resident or finished else Workload.EXPECTED

    def record_activity(self, now: int) -> None:
        """Record work that may be over before the next call of `is_over`."""
        self._active = now

    def is_over(self, workload: Workload, *, not_ready_reason: str, now: int) -> bool:
        """Return whether the process should exit now.

        Args:
            workload: what it has to do.
            not_ready_reason: why it cannot work, such as a missing connection; empty if it can.
            now: milliseconds of a monotonic clock.

        Raises:
            NotReadyError: the not ready reason has lasted for the whole wait, and no work is unfinished.
        """
        if not not_ready_reason:
            self._ready = now
        elif workload is not Workload.BUSY and now - self._ready >= max(self.wait, 1000 * QUIET):
            raise NotReadyError(f"{not_ready_reason} (gave up after {(now - self._ready) / 1000:.0f} s; see --wait)")
        if not_ready_reason or workload is Workload.BUSY:
            self._active = now
        return now - self._active >= max(self.wait if workload is Workload.EXPECTED else 0, 1000 * QUIET)
