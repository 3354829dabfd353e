"""The metrics of one scrape: values by name and labels, checked against the catalog.

>>> samples = Samples(MetricSource.GATEWAY)
>>> samples.add("fleetfed_failures_total", 2, "dropout")
>>> samples.value("fleetfed_failures_total", "dropout")
2.0
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client import Histogram, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from fleetfed.shared.monitoring.catalog import CATALOG, MetricSource, MetricType

# Prometheus detects a counter's reset without its creation time, which would add one series per counter.
disable_created_metrics()  # type: ignore[no-untyped-call]  # the library leaves it without types

_FAMILY_CLASSES: Final = {MetricType.COUNTER: CounterMetricFamily, MetricType.GAUGE: GaugeMetricFamily}
PER_PROCESS_METRIC_PATTERN: Final = re.compile(
    r"fleetfed_(build_info|ready|connects_|network_|queue_|quarantined_|certificate_|trust_)"
)
"""Metrics that are the same in all tasks."""


def make_histogram(name: str) -> Histogram:
    """Return an empty histogram with the help and the buckets of the catalog."""
    metric = CATALOG[name]
    return Histogram(name, metric.help, buckets=metric.buckets, registry=None)


class Samples(Collector):
    """The values of one scrape.

    Adding a metric raises `AssertionError` unless the catalog lists it for this role, with the same number of labels.

    Args:
        role: the role that is scraped.

    Attributes:
        tasks: the values of each named task, whose series get the label ``task``.
    """

    def __init__(self, role: MetricSource) -> None:
        self.role = role
        self.tasks: dict[str, Samples] = {}
        self._values: dict[str, dict[tuple[str, ...], float]] = {}
        self._histograms: dict[str, Histogram] = {}
        self._deferred: list[Callable[[], None]] = []

    def defer(self, work: Callable[[], None]) -> None:
        """Defer work that does not need the event loop's thread, such as reading files, until `collect`."""
        self._deferred.append(work)

    def set(self, name: str, value: float | None, *labels: str) -> None:
        """Set one series; None leaves it out."""
        if value is not None:
            self._series(name, labels)[labels] = float(value)

    def add(self, name: str, value: float, *labels: str) -> None:
        """Add to one series, which begins at zero."""
        series = self._series(name, labels)
        series[labels] = series.get(labels, 0.0) + value

    def add_histogram(self, name: str, histogram: Histogram) -> None:
        """Add a histogram that `make_histogram` created."""
        assert self.role in CATALOG[name].roles, f"{name} is not {self.role}'s"
        self._histograms[name] = histogram

    def value(self, name: str, *labels: str) -> float | None:
        """Return the value of one series; None where there is none."""
        return self._values.get(name, {}).get(labels)

    def collect(self) -> Iterator[Metric]:
        """Run the deferred work, then yield every metric with a value, in the catalog's order.

        Any thread may call it.
        """
        while self._deferred:
            self._deferred.pop(0)()
        for name in CATALOG:
            families = list(self._family(name))
            for task, samples in () if PER_PROCESS_METRIC_PATTERN.match(name) else self.tasks.items():
                for family in samples._family(name):
                    family.samples = [
                        sample._replace(labels=sample.labels | {"task": task}) for sample in family.samples
                    ]
                    families.append(family)
            if families:
                families[0].samples = [sample for family in families for sample in family.samples]
                yield families[0]

    def _family(self, name: str) -> Iterator[Metric]:
        metric = CATALOG[name]
        if name in self._histograms:
            yield from self._histograms[name].collect()
        elif name in self._values:
            family = _FAMILY_CLASSES[metric.kind](name, metric.help, labels=metric.labels)
            for labels, value in self._values[name].items():
                family.add_metric(labels, value)
            yield family

    def _series(self, name: str, labels: tuple[str, ...]) -> dict[tuple[str, ...], float]:
        metric = CATALOG[name]
        assert self.role in metric.roles, f"{name} is not {self.role}'s"
        assert len(labels) == len(metric.labels), f"{name}{labels}"
        return self._values.setdefault(name, {})
