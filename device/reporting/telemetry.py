"""Collect the telemetry that the device reports to its gateway, and decide when to send it."""

from __future__ import annotations

from collections import Counter
from typing import Final

from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.wire.telemetry import Telemetry

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 3_600_000


class TelemetryReporter:
    """Counts what telemetry reports, and decides when to report it.

    It reports changes at most once a minute, and otherwise once an hour, which costs about 300 bytes an hour.

    Args:
        started: start of the process, in unix milliseconds.
        enabled: whether to report at all.
        min_interval_ms: minimum time between two reports.
        max_interval_ms: maximum time between two reports.
    """

    def __init__(
        self,
        *,
        started: Milliseconds,
        enabled: bool = True,
        min_interval_ms: int = MINUTE_MS,
        max_interval_ms: int = HOUR_MS,
    ) -> None:
        self._started = started
        self._enabled = enabled
        self._min_interval_ms = min_interval_ms
        self._max_interval_ms = max_interval_ms
        self._last_report_at: Milliseconds | None = None
        self._changed = True
        self._rounds: Counter[str] = Counter()
        self._reasons: Counter[str] = Counter()
        self._rejected: Counter[str] = Counter()
        self._training_since: Milliseconds | None = None
        self._trained_ms = 0

    def count_outcome(self, outcome: str) -> None:
        """Count a round that ended as ``outcome``, or ``outcome:reason``."""
        label, _, reason = outcome.partition(":")
        self._rounds[label] += 1
        if reason:
            self.count_reason(reason)
        self._changed = True

    def count_reason(self, reason: str) -> None:
        """Count why a round ended without an accepted update."""
        self._reasons[str(reason)] += 1
        self._changed = True

    def count_rejection(self, reason: str) -> None:
        """Count a message that the device rejected."""
        self._rejected[reason] += 1
        self._changed = True

    def report_soon(self) -> None:
        """Report soon, because a value in the telemetry has changed."""
        self._changed = True

    def report_at_once(self) -> None:
        """Report at the next opportunity: the gateway restarted and knows nothing of this device."""
        self._last_report_at = None

    def on_training_started(self, now: Milliseconds) -> None:
        """Start to measure the time of a training."""
        self._training_since = now

    def on_training_ended(self, now: Milliseconds) -> None:
        """Add the time of the training that ended."""
        if self._training_since is not None:
            self._trained_ms += max(0, now - self._training_since)
            self._training_since = None

    def next_deadline(self, now: Milliseconds) -> Milliseconds | None:
        """Return when to report next, in unix milliseconds; None if telemetry is turned off."""
        if not self._enabled:
            return None
        # The last report lies in the future if the clock was set back.
        if self._last_report_at is None or self._last_report_at > now:
            return now
        return self._last_report_at + (self._min_interval_ms if self._changed else self._max_interval_ms)

    def report(
        self,
        now: Milliseconds,
        *,
        wire: ByteCount,
        model_version: int,
        released_version: int,
        spending: PrivacySpending,
        cpu_ms: int,
        memory: int,
        peak: int,
    ) -> Telemetry:
        """Return the report that is due now; `redact` it before it is sent.

        Args:
            now: unix milliseconds.
            wire: bytes on the connection since the state directory was made.
            model_version: the latest version on the device.
            released_version: the version that applications use.
            spending: privacy spending in the fleet.
            cpu_ms: CPU time used.
            memory: current memory use, in bytes.
            peak: peak memory use, in bytes.
        """
        self._last_report_at = now
        self._changed = False
        return Telemetry(
            started=self._started,
            sent=wire.sent,
            received=wire.received,
            cpu=cpu_ms,
            memory=memory,
            memory_peak=peak,
            trained=self._trained_ms,
            model_version=model_version,
            released_version=released_version,
            rounds=dict(self._rounds.most_common(16)),
            reasons=dict(self._reasons.most_common(64)),
            rejected=dict(self._rejected.most_common(64)),
            participations=spending.participations,
            most=spending.most,
        )
