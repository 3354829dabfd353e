"""Collect federated statistics in up to three queries, from a running fleet or from local data."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.sdk.data.sources import DataSource, FleetData, by_device
from fleetfed.sdk.settings import as_toml
from fleetfed.shared.aggregate.statistics import (
    Statistics,
    decode_statistics,
    encode_statistics,
    majority_width,
    statistics_words,
)
from fleetfed.shared.config import build
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.analytics import MAX_FEATURE_HISTOGRAM_BINS, MAX_FEATURES, StatisticsQuery

Ask = Callable[[StatisticsQuery], tuple[int, Sequence[int]]]
"""Sends a query to the devices. Returns the number of devices that answered, and the sum of their words."""

DEFAULT_HISTOGRAM_BINS: Final = 16
_HISTOGRAM_HALF_WIDTH_STDS: Final = 4.0
"""A histogram covers this many standard deviations on each side of the mean."""


def statistics(data: FleetData, *, bins: int = DEFAULT_HISTOGRAM_BINS, class_names: Sequence[str] = ()) -> Statistics:
    """Compute the statistics that `Fleet.statistics` would return for devices with this data.

    Args:
        data: The devices' data, with the shapes and dtypes that `simulate` takes.
        bins: The number of bins in each feature's histogram, up to 64. The bins cover four standard deviations on each
            side of the mean. 0 omits the histograms.
        class_names: The names of the classes, if the labels are strings. Other names count as ``other_labels``.

    Raises:
        ConfigError: The data cannot be read, or the devices disagree about the number of features.

    Examples:
        >>> import fleetfed
        >>> import numpy as np
        >>> north = np.array([[1.0, 10.0], [3.0, 30.0]]), np.array([0, 0])
        >>> south = np.array([[5.0, 50.0], [7.0, 70.0]]), np.array([0, 1])
        >>> stats = fleetfed.statistics([north, south])
        >>> stats.mean.tolist(), stats.class_counts.tolist()
        ([4.0, 40.0], [3, 1])
    """
    sources = [DataSource.of(device_data, DataConfig(), name=name) for name, device_data in by_device(data).items()]
    return of_sources(sources, bins=bins, class_names=class_names)


def of_sources(sources: Sequence[DataSource], *, bins: int = 0, class_names: Sequence[str] = ()) -> Statistics:
    """Return the `statistics` of local data. Only one device's examples are in memory at a time."""

    def ask(query: StatisticsQuery) -> tuple[int, Sequence[int]]:
        loaded = (dataset.load(replace(source.config, allow_missing=True), arrays=source.arrays) for source in sources)
        count = 0
        total = np.zeros(statistics_words(query), dtype=np.int64)
        for examples in loaded:
            if words := encode_statistics(query, examples):
                count += 1
                total += words
        return count, total.tolist()

    return collect(ask, bins=bins, class_names=class_names)


def collect(ask: Ask, *, bins: int, class_names: Sequence[str]) -> Statistics:
    """Ask for the number of features, then for their moments, and then for histograms and the targets' moments.

    Raises:
        ConfigError: An argument is invalid, or the devices disagree about the number of features.
    """
    if not 0 <= bins <= MAX_FEATURE_HISTOGRAM_BINS:
        raise ConfigError(f"`bins` must be between 0 and {MAX_FEATURE_HISTOGRAM_BINS}, not {bins}")
    query = build(StatisticsQuery, as_toml({"class_names": list(class_names)}), where="statistics")
    count, words = ask(StatisticsQuery())
    features = majority_width(words, count=count)
    if features > MAX_FEATURES:
        raise ConfigError(
            f"the examples have {features} features, but statistics support at most {MAX_FEATURES}. Features are "
            "counted along the last axis, so store signals and images with their channels last"
        )
    query = replace(query, features=max(features, 1))
    stats = _run_query(ask, query, count)
    values_per_target, remainder = divmod(int(stats.class_counts.sum()) + stats.other_labels, max(stats.examples, 1))
    has_targets = 0 < values_per_target <= MAX_FEATURES and not remainder and not class_names
    if has_targets and stats.other_labels:
        query = replace(query, targets=values_per_target)
    if bins:
        # A constant feature has no standard deviation, so its magnitude sets the width of its bins.
        half_width = _HISTOGRAM_HALF_WIDTH_STDS * np.where(
            stats.variance > 0, stats.std, np.maximum(np.abs(stats.mean), 1.0)
        )
        low, high = (tuple(bound.tolist()) for bound in (stats.mean - half_width, stats.mean + half_width))
        query = replace(query, bins=bins, low=low, high=high)
    if query.bins or query.targets:
        stats = _run_query(ask, query, count)
    return _with_label_moments(stats, values_per_target) if has_targets and not query.targets else stats


def _with_label_moments(stats: Statistics, values: int) -> Statistics:
    """Derive the targets' mean and variance from the class counts, for integer targets that were counted as classes."""
    labels = np.arange(len(stats.class_counts))
    mean = stats.class_shares @ labels
    variance = stats.class_shares @ np.square(labels - mean)
    return replace(stats, target_mean=np.full(values, mean), target_variance=np.full(values, variance))


def _run_query(ask: Ask, query: StatisticsQuery, count: int) -> Statistics:
    """Return the answer to a query with features, which some of the ``count`` devices may decline."""
    answered, words = ask(query)
    stats = decode_statistics(query, words, count=max(count, answered))
    if stats.devices <= stats.left_out:
        raise ConfigError(
            f"no majority of the {count} devices has the same number of features. Give all devices the same columns, "
            "or select devices of one kind by their labels"
        )
    return stats
