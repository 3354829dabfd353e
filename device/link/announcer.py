"""Publish the device's presence whenever something changes that its gateway or the operators should know."""

from __future__ import annotations

import logging
from typing import Final

from fleetfed.device.config import StopAs
from fleetfed.device.link.sender import Sender
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.wire.messages import READING_DATA, MemberState, Presence
from fleetfed.shared.wire.progress import Progress
from fleetfed.shared.wire.readiness import LastingCause
from fleetfed.shared.wire.topics import Verb

_log = logging.getLogger(__name__)

_DISK_PROBLEM_LABEL: Final = "disk_unwritable"
"""Label in the last presence of a device that stopped because its disk is full or broken."""
_UPDATES_TO_FORGET_FAILURE: Final = 10
"""After this many successful updates, the presence no longer names the last failure of the training process."""
_TRAINING_TIME_JITTER_MS: Final = 1000
"""Training time varies by this much on a busy device, so a smaller change does not trigger a new presence."""
_STATE_BY_STOP_AS: Final = {StopAs.SLEEPING: MemberState.SLEEPING, StopAs.DISCONNECTED: MemberState.DISCONNECTED}


class Announcer:
    """Keeps the device's retained presence up to date.

    Args:
        presence: Builds the payloads.
        sender: Publishes them.
    """

    def __init__(self, presence: OwnPresence, sender: Sender) -> None:
        self._presence = presence
        self._sender = sender
        self._announced: Presence | None = None
        self._updates_since_failure = 0
        self._problem = ""
        self._paused = False
        self._crash_loop = ""
        self._cause = LastingCause()

    def announce(self) -> None:
        """Publish the presence, if the device is connected."""
        if self._sender.online:
            self._announced = self._presence.content()
            self._sender.send(Verb.STATE, self._presence.ready(), retain=True)

    def announce_changes(self) -> None:
        """Publish the presence if its redacted form changed. Publishing for a hidden change would reveal it."""
        if self._sender.online and self._presence.content() != self._announced:
            self.announce()

    def report_problem(self, problem: str) -> None:
        """Announce why the device cannot train on its data; empty if it can."""
        self._problem = problem
        if not self._paused:
            self._update_problem()
            self.announce()

    def report_rest(self, condition: str, *, paused: bool = False) -> None:
        """Announce why the device rests; empty if it does not. A paused device hides problems with its data."""
        if condition != self._presence.resting:
            self._paused = paused
            self._presence.resting = condition
            self._update_problem()
            self.announce()

    def report_crash_loop(self, label: str) -> None:
        """Record for `announce_changes` which process keeps crashing; empty if none does."""
        self._crash_loop = label
        self._update_problem()

    def report_not_ready(self, cause: str, now: Milliseconds) -> None:
        """Record a `NotReadyCause` for `announce_changes`, once it has lasted; empty for none. ``now`` is steady."""
        self._cause.update(cause, now)
        self._presence.not_ready = self._cause.announced

    def _update_problem(self) -> None:
        self._presence.problem = "" if self._paused else self._crash_loop or self._problem

    def report_failure(self, reason: str, round_: int) -> None:
        """Announce that the training process failed in a round."""
        self._updates_since_failure = 0
        self._presence.failure = reason
        self._presence.failure_round = round_
        self.announce()

    def on_update_made(self) -> None:
        """Count an update, and stop announcing the last failure after enough of them."""
        self._updates_since_failure += 1
        if self._presence.failure and self._updates_since_failure >= _UPDATES_TO_FORGET_FAILURE:
            self.report_failure("", 0)

    def report_speed(self, work_time: Milliseconds) -> None:
        """Announce the training time if it has changed by more than 25% and by more than one second."""
        before = self._presence.work_time
        if abs(work_time - before) > (max(before / 4, _TRAINING_TIME_JITTER_MS) if before and work_time else 0):
            self._presence.work_time = work_time
            self.announce_changes()

    def report_reading(self, unusable: int, *, is_full: bool, is_late: bool) -> None:
        """Record for `announce_changes` what the last data load skipped, and whether loading delays the training."""
        presence = self._presence
        presence.skipped = "unusable_examples" if unusable else "oldest_examples" if is_full else ""
        presence.unusable = unusable
        if presence.transfer in ("", READING_DATA):
            presence.transfer = READING_DATA if is_late else ""

    def report_transfer(self, transfer: str, progress: Progress | None) -> None:
        """Log and announce the progress of a long ``download`` or ``upload``; None when it ends."""
        presence = self._presence
        if progress is None and presence.transfer != transfer:
            return
        if progress is not None and progress.elapsed_ms:
            _log.info("%s: %s", transfer, progress)
        state = ("", 0) if progress is None else (transfer, progress.percent)
        if state != (presence.transfer, presence.transfer_percent):
            presence.transfer, presence.transfer_percent = state
            self.announce()

    def goodbye(self, stop_as: StopAs) -> bytes:
        """Return the last presence of a device that shuts down cleanly."""
        self.report_crash_loop("")
        self._presence.not_ready = ""
        # A device that could not take part keeps reporting that. If it reported sleeping, rounds would wait.
        if self._presence.content().problem:
            return self._presence.ready()
        return self._presence.for_state(_STATE_BY_STOP_AS[stop_as])

    def goodbye_after_disk_failure(self) -> bytes:
        """Return a last presence that tells operators about the failed disk, and for which no round waits."""
        self._presence.problem = _DISK_PROBLEM_LABEL
        return self._presence.ready()
