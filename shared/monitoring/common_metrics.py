"""Metrics common to all roles: identity, connections, rejections, trust metadata and disk."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from fleetfed.shared.monitoring.failures import COUNTED_MODES, MODE_BY_REJECT_REASON, Failure, of_rejection
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.mqtt.statistics import SessionStatistics
from fleetfed.shared.trust import x509
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.trust.identity import TLS_DIRECTORY
from fleetfed.shared.trust.store import TrustFacts
from fleetfed.shared.version import VERSION


def add_identity(samples: Samples, certificate: Certificate, *, ready: str) -> None:
    """Add the id, readiness and certificate expiry. ``ready`` is empty if the role is ready, or else the reason."""
    samples.set("fleetfed_build_info", 1, samples.role, certificate.id, certificate.fleet, certificate.site, VERSION)
    samples.set("fleetfed_ready", not ready)
    samples.set("fleetfed_certificate_expiry_timestamp_seconds", certificate.not_after / 1000, "identity")


def add_connection(samples: Samples, side: str, statistics: SessionStatistics, wire: ByteCount) -> Counter[Failure]:
    """Add the metrics of one MQTT connection; return its failures by failure mode."""
    samples.set("fleetfed_connects_total", statistics.connects, side)
    samples.set("fleetfed_network_bytes_total", wire.sent, side, "sent")
    samples.set("fleetfed_network_bytes_total", wire.received, side, "received")
    samples.set("fleetfed_queue_bytes", statistics.queue_bytes, side)
    lost = statistics.connects - statistics.connected
    return Counter(
        {Failure.COMMUNICATION: lost + statistics.failed_connects, Failure.OVERLOAD: statistics.dropped_qos0}
    )


def add_rejections(samples: Samples, counts: Mapping[str, int]) -> Counter[Failure]:
    """Add the counts of rejected messages by reason; return the totals by failure mode."""
    return add_by_reason(samples, "fleetfed_rejected_total", counts)


def add_by_reason(samples: Samples, name: str, counts: Mapping[str, int], *, always: bool = False) -> Counter[Failure]:
    """Add a counter with the labels ``reason`` and ``failure``; return its totals by failure mode.

    Args:
        samples: the samples to add to.
        name: the counter's name.
        counts: the counts by reason.
        always: whether to include reasons that never occurred. Prometheus sees no increase when a series first appears,
            so an alert would miss the first occurrence.
    """
    modes: Counter[Failure] = Counter()
    if always:
        for known_reason, mode in MODE_BY_REJECT_REASON.items():
            samples.add(name, 0, known_reason, mode)
    for reason, count in counts.items():
        label, mode = of_rejection(reason)
        samples.add(name, count, label, mode)
        modes[mode] += count
    return modes


def add_failures(samples: Samples, counts: Mapping[Failure, int]) -> None:
    """Add the count of every failure mode. Zeros are included, so that alerts detect the first failure."""
    for mode in COUNTED_MODES:
        samples.set("fleetfed_failures_total", counts.get(mode, 0), mode)


def add_trust(samples: Samples, status: TrustFacts) -> None:
    """Add what `TrustStore.status` reports."""
    for name, expiry_ms in status["expiries"].items():
        samples.set("fleetfed_trust_expiry_timestamp_seconds", expiry_ms / 1000, name)
    samples.set("fleetfed_trust_stale", status["stale"])


def add_files(samples: Samples, state: Path, identity: Path) -> None:
    """Add the state directory's disk space and the TLS certificate's expiry. The reads are deferred."""

    def read() -> None:
        with suppress(OSError):
            usage = shutil.disk_usage(state)
            samples.set("fleetfed_disk_free_bytes", usage.free)
            samples.set("fleetfed_disk_size_bytes", usage.total)
        with suppress(OSError, ValueError):
            for certificate in x509.read(identity / TLS_DIRECTORY / "cert.pem")[:1]:
                samples.set("fleetfed_certificate_expiry_timestamp_seconds", certificate.ends / 1000, "tls")

    samples.defer(read)
