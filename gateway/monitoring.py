"""Metrics of a gateway and of its devices for Prometheus."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import OTHER_LABEL
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.monitoring.failures import MODE_BY_OUTCOME, Failure
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.mqtt.statistics import SessionStatistics
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.telemetry import MAX_TELEMETRY_BYTES, Telemetry

_MAX_DEVICES_WITH_SERIES: Final = 5000
"""Further devices are added up under the label ``other``."""


class TelemetryCache:
    """Stores the last telemetry of each device.

    Args:
        limit: maximum number of devices. Further ones are rejected.
    """

    def __init__(self, *, limit: int = limits.MAX_COHORT_DEVICES) -> None:
        self._limit = limit
        self._reports: dict[str, Telemetry] = {}

    def store(self, device: str, payload: bytes) -> None:
        """Store the telemetry of a device.

        Raises:
            RemoteProtocolError: `TOO_LARGE`, `MALFORMED`, or `OVERLOADED` for too many devices.
        """
        telemetry = codec.decode(Telemetry, payload, limit=MAX_TELEMETRY_BYTES)
        if device not in self._reports and len(self._reports) >= self._limit:
            raise RemoteProtocolError(
                RejectReason.OVERLOADED, f"the gateway can store telemetry for at most {len(self._reports)} devices"
            )
        self._reports[device] = telemetry

    def keep_only(self, devices: Collection[str]) -> None:
        """Delete the telemetry of devices that are not in ``devices``, because they have left the site."""
        self._reports = {device: report for device, report in self._reports.items() if device in devices}

    def __len__(self) -> int:
        return len(self._reports)

    def items(self) -> Iterator[tuple[str, Telemetry]]:
        """Return all devices with their last telemetry, ordered by their first report."""
        return iter(self._reports.items())

    def add_to(self, samples: Samples, *, version: int) -> None:
        """Add the metrics of all devices; their model lag is measured against ``version``."""
        # Another thread works on a copy, because 5000 devices would block the event loop for half a second.
        telemetry = dict(self._reports)
        samples.defer(lambda: _add_devices(samples, telemetry, version))


class GatewayCounters:
    """Counters that only monitoring needs."""

    def __init__(self) -> None:
        self.dropouts = 0
        self.commits_rejected = Counters()

    def on_presence_changed(self, before: MemberState | None, after: MemberState | None) -> None:
        """Count a device that was lost without a graceful disconnect."""
        if after is MemberState.LOST and before in (MemberState.READY, MemberState.SLEEPING):
            self.dropouts += 1

    def add_to(
        self, samples: Samples, connections: Iterable[tuple[str, SessionStatistics, ByteCount]], rejections: Counters
    ) -> None:
        """Add the metrics of connections, rejections and failures."""
        failures: Counter[Failure] = Counter({Failure.DROPOUT: self.dropouts})
        for side, statistics, wire in connections:
            failures += common_metrics.add_connection(samples, side, statistics, wire)
        failures += common_metrics.add_rejections(samples, rejections.snapshot())
        common_metrics.add_by_reason(
            samples, "fleetfed_commits_rejected_total", self.commits_rejected.snapshot(), always=True
        )
        common_metrics.add_failures(samples, failures)


def _add_devices(samples: Samples, telemetry: Mapping[str, Telemetry], version: int) -> None:
    for index, (name, report) in enumerate(telemetry.items()):
        device = name if index < _MAX_DEVICES_WITH_SERIES else OTHER_LABEL
        samples.add("fleetfed_device_network_bytes_total", report.sent, device, "sent")
        samples.add("fleetfed_device_network_bytes_total", report.received, device, "received")
        samples.add("fleetfed_device_cpu_seconds_total", report.cpu / 1000, device)
        samples.add("fleetfed_device_training_seconds_total", report.trained / 1000, device)
        for outcome, count in report.rounds.items():
            # Unknown outcomes share one label, so that a device cannot create labels.
            samples.add(
                "fleetfed_device_rounds_total", count, device, outcome if outcome in MODE_BY_OUTCOME else OTHER_LABEL
            )
        if device is not OTHER_LABEL:
            samples.set("fleetfed_device_resident_memory_bytes", report.memory, device)
            samples.set("fleetfed_device_model_lag_versions", max(0, version - report.model_version), device)
