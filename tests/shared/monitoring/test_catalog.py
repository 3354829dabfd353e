"""The table of metrics follows Prometheus' rules."""

import re

from fleetfed.shared.monitoring.catalog import CATALOG, DEFAULT_PORTS, SERIES_NAMES, MetricSource, MetricType, of_role

_STANDARD = {
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
    "process_virtual_memory_bytes",
    "process_start_time_seconds",
    "process_open_fds",
    "process_max_fds",
}


def test_metric_names_follow_prometheus_conventions() -> None:
    for name, metric in CATALOG.items():
        assert name in _STANDARD or re.fullmatch(r"fleetfed(_[a-z0-9]+)+", name)
        assert name.endswith("_total") == (metric.kind is MetricType.COUNTER), name
        assert not re.search(r"_(count|sum|bucket|ms|kb|mb|minutes|hours|percent)$", name)
        assert metric.help.endswith("."), name
        assert metric.roles, name
        assert len(set(metric.labels)) == len(metric.labels), name
        assert all(re.fullmatch(r"[a-z]+", label) and label not in ("le", "job", "instance") for label in metric.labels)
        assert (metric.kind is MetricType.HISTOGRAM) == bool(metric.buckets), name
        assert list(metric.buckets) == sorted(set(metric.buckets)), name


def test_series_names_are_unique_across_metrics() -> None:
    assert len(SERIES_NAMES) == sum(len(metric.series) for metric in CATALOG.values())


def test_every_role_has_a_port_and_metrics() -> None:
    assert set(DEFAULT_PORTS) == set(MetricSource)
    assert len(set(DEFAULT_PORTS.values())) == len(DEFAULT_PORTS)
    for role in MetricSource:
        assert {"fleetfed_build_info", "fleetfed_ready", "fleetfed_failures_total"} <= of_role(role).keys()
