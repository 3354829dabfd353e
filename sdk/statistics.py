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
from fleetfed.shared.wire.analytics import MAX_BINS, MAX_FEATURES, StatisticsQuery

Ask = Callable[[StatisticsQuery], tuple[int, Sequence[int]]]
"""Sends a query to the devices. Returns the number of devices that answered, and the sum of their words."""

BINS: Final = 16
_SPAN: Final = 4.0
"""Standard deviations that a histogram covers on each side of the mean."""


def statistics(data: FleetData, *, bins: int = BINS, class_names: Sequence[str] = ()) -> Statistics:
    """Compute the statistics that `Fleet.statistics` would return for devices with this data.

    Args:
        data: The devices' data, as for `simulate`.
        bins: The number of bins in each feature's histogram, up to 64. The bins cover four standard deviations on each
            side of the mean. 0 omits the histograms.
        class_names: The names of the classes, if the labels are strings. Other names count as ``other_labels``.

    Raises:
        ConfigError: The data cannot be read, or the devices disagree about the number of features.
    """
    sources = [DataSource.of(each, DataConfig(), name=name) for name, each in by_device(data).items()]
    return of_sources(sources, bins=bins, class_names=class_names)


def of_sources(sources: Sequence[DataSource], *, bins: int = 0, class_names: Sequence[str] = ()) -> Statistics:
    """Return the `statistics` of local data. Only one device's examples are in memory at a time."""

    def ask(query: StatisticsQuery) -> tuple[int, Sequence[int]]:
        loaded = (dataset.load(replace(each.config, allow_missing=True), arrays=each.arrays) for each in sources)
        count = 0
        total = np.zeros(statistics_words(query), dtype=np.int64)
        for each in loaded:
            if words := encode_statistics(query, each):
                count += 1
                total += words
        return count, total.tolist()

    return collect(ask, bins=bins, class_names=class_names)


def collect(ask: Ask, *, bins: int, class_names: Sequence[str]) -> Statistics:
    """Ask for the number of features, then for their moments, and then for histograms and the targets' moments.

    Raises:
        ConfigError: An argument is invalid, or the devices disagree about the number of features.
    """
    if not 0 <= bins <= MAX_BINS:
        raise ConfigError(f"`bins` must be between 0 and {MAX_BINS}, not {bins}")
    query = build(StatisticsQuery, as_toml({"class_names": list(class_names)}), where="statistics")
    count, words = ask(StatisticsQuery())
    features = majority_width(words, count=count)
    if features > MAX_FEATURES:
        raise ConfigError(
            f"the examples have {features} features, but statistics support at most {MAX_FEATURES}. Features are "
            "counted along the last axis, so store signals and images with their channels last"
        )
    query = replace(query, features=max(features, 1))
    found = _answer(ask, query, count)
    values, uneven = divmod(int(found.class_counts.sum()) + found.other_labels, max(found.examples, 1))
    has_targets = 0 < values <= MAX_FEATURES and not uneven and not class_names
    if has_targets and found.other_labels:
        query = replace(query, targets=values)
    if bins:
        # The bins of a constant feature need a width too.
        reach = _SPAN * np.where(found.variance > 0, found.std, np.maximum(np.abs(found.mean), 1.0))
        low, high = (tuple(each.tolist()) for each in (found.mean - reach, found.mean + reach))
        query = replace(query, bins=bins, low=low, high=high)
    if query.bins or query.targets:
        found = _answer(ask, query, count)
    return _with_label_moments(found, values) if has_targets and not query.targets else found


def _with_label_moments(found: Statistics, values: int) -> Statistics:
    """Add the common moments of targets that are small integers. These look like classes, so they were counted."""
    labels = np.arange(len(found.class_counts))
    mean = found.class_shares @ labels
    variance = found.class_shares @ np.square(labels - mean)
    return replace(found, target_mean=np.full(values, mean), target_variance=np.full(values, variance))


def _answer(ask: Ask, query: StatisticsQuery, count: int) -> Statistics:
    """Return the answer to a query with features, which some of the ``count`` devices may decline."""
    answered, words = ask(query)
    found = decode_statistics(query, words, count=max(count, answered))
    if found.devices <= found.left_out:
        raise ConfigError(
            f"no majority of the {count} devices has the same number of features. Give all devices the same columns, "
            "or select devices of one kind by their labels"
        )
    return found
