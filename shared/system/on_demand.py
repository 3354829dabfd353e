"""Decide when a timer-started process should exit (``--once``). No I/O.

The processes of a fleet start in any order and stop from the top down: the coordinator when no round is open or due,
and each member when its node has stopped. A process with work never exits. One without work waits for a limited time.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import NotReadyError

if TYPE_CHECKING:
    from fleetfed.shared.wire.messages import Presence

IDLE_EXIT_SECONDS = 3.0
"""A process exits after this time without work. The delay lets the retained messages arrive after a connect."""
EXIT_CHECK_INTERVAL_SECONDS: Final = 0.1
"""The interval between two calls of `IdleWatch.is_over`."""
DEFAULT_WAIT_FOR_SERVICES_SECONDS: Final = 60.0
"""The default of ``--wait``."""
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
        wait_ms: ``wait`` in milliseconds.
    """

    def __init__(self, wait: float, *, now: Milliseconds) -> None:
        self.wait_ms = round(1000 * wait)
        self._started_at = self._ready_at = self._active_at = now

    def expected_from(self, node: Presence | None, *, now: Milliseconds, fleet_time: Milliseconds) -> Workload:
        """Return whether a member can expect work from its node, given the node's last presence."""
        # This import is late because command lines read the constants above, and `--help` must start fast.
        from fleetfed.shared.wire.messages import MemberState

        if node is None:
            return Workload.EXPECTED
        # A node that runs all the time has already published any plan, so there is nothing to wait for.
        is_always_on = node.state is MemberState.READY and not node.on_demand
        # A goodbye from before this process's start belongs to the timer's last run.
        has_finished = node.state is MemberState.SLEEPING and fleet_time - node.since <= now - self._started_at
        return Workload.NONE if is_always_on or has_finished else Workload.EXPECTED

    def record_activity(self, now: Milliseconds) -> None:
        """Record work that may be over before the next call of `is_over`."""
        self._active_at = now

    def is_over(self, workload: Workload, *, not_ready_reason: str, now: Milliseconds) -> bool:
        """Return whether the process should exit now.

        Args:
            workload: the process's pending work.
            not_ready_reason: why the process cannot work, such as a missing connection; empty if it can.
            now: milliseconds of a monotonic clock.

        Raises:
            NotReadyError: the process was not ready for the whole wait, and no work is unfinished.
        """
        if not not_ready_reason:
            self._ready_at = now
        elif workload is not Workload.BUSY and now - self._ready_at >= max(self.wait_ms, 1000 * IDLE_EXIT_SECONDS):
            raise NotReadyError(f"{not_ready_reason} (gave up after {(now - self._ready_at) / 1000:.0f} s; see --wait)")
        if not_ready_reason or workload is Workload.BUSY:
            self._active_at = now
        return now - self._active_at >= max(
            self.wait_ms if workload is Workload.EXPECTED else 0, 1000 * IDLE_EXIT_SECONDS
        )
