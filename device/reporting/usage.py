"""Measure the device's network and CPU usage, so that each update can report its share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fleetfed.shared.clock import Milliseconds, processor_ms
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire.update import Usage


class UsageMeter:
    """Tracks total usage since the state directory was created, and how much of it was already reported.

    An update reports all usage since the last accepted update, including downloads, idle time and cancelled trainings.

    Args:
        stored: what `state` returned in the previous process; None for a new device.

    Raises:
        KeyError, TypeError, ValueError: ``stored`` is corrupt.
    """

    def __init__(self, stored: Mapping[str, Any] | None = None) -> None:
        self._earlier_processor_ms = int(stored["processor"]) if stored else 0
        self._training_ms = int(stored["training"]) if stored else 0
        self._reported = Usage(*map(int, stored["reported"])) if stored else Usage()
        self._offered = Usage(*map(int, stored["offered"])) if stored else Usage()
        self._training_since: Milliseconds | None = None

    def on_training_started(self, now: Milliseconds) -> None:
        """Start counting training time; ``now`` is in milliseconds of a steady clock."""
        self._training_since = now

    def on_training_ended(self, now: Milliseconds) -> None:
        """Stop counting training time, whatever the result."""
        if self._training_since is not None:
            self._training_ms += max(0, now - self._training_since)
            self._training_since = None

    def report(self, traffic: ByteCount) -> Usage:
        """Return the usage for the next update. ``traffic`` is the total over all runs of the process."""
        self._offered = Usage(
            traffic.sent, traffic.received, self._earlier_processor_ms + processor_ms(), self._training_ms
        )
        return Usage(*(max(total - reported, 0) for total, reported in zip(self._offered, self._reported, strict=True)))

    def on_accepted(self, size: int) -> None:
        """Mark the last report as delivered. The update's ``size`` counts as reported: the coordinator adds it."""
        self._reported = self._offered._replace(sent=self._offered.sent + size)

    def state(self) -> dict[str, Any]:
        """Return the state that the next process needs, in a form for JSON."""
        return {
            "processor": self._earlier_processor_ms + processor_ms(),
            "training": self._training_ms,
            "reported": self._reported,
            "offered": self._offered,
        }
