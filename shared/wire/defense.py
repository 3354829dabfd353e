"""A plan's robust aggregation rules. They apply to plain mode, where a gateway can read updates."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from fleetfed.shared.schema import Range


class Rule(StrEnum):
    """The rule by which a leaf gateway aggregates the updates that are not outliers."""

    SUM = "sum"
    """All of it."""
    KRUM = "krum"
    """The updates that lie closest together (Multi-Krum, Blanchard et al. 2017)."""
    TRIMMED_MEAN = "trimmed_mean"
    """Per coordinate, without the largest and smallest (Yin et al. 2018, "Byzantine-Robust Distributed Learning")."""
    MEDIAN = "median"
    """Per coordinate, the median (the same paper)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Defense:
    """The robust aggregation settings that protect leaf gateways against Byzantine or faulty devices.

    Attributes:
        rule: The aggregation rule for the updates that remain after outliers are excluded.
        norm_bound: The maximum L2 norm of an update, in quantization levels. Larger updates are rejected on arrival. 0
            means no limit.
        outlier_score: The modified z-score above which an update is excluded as an outlier, based on its norm or its
            direction. The score is 0.6745 times the distance from the median, divided by the median absolute deviation
            (Iglewicz and Hoaglin 1993). 3.5 is typical. 0 disables the check.
        byzantine_fraction: The fraction of a site's devices that may be Byzantine. It must be below one half. The
            ``krum`` and ``trimmed_mean`` rules use it.
        minimum: The minimum number of updates that a site needs for robust aggregation to apply. With fewer, all
            updates are summed.
        proportion: The maximum norm of an update relative to its weight, as a multiple of the site's median. Updates
            above it are excluded, unless they are small in absolute terms. The check also applies to plain rounds
            without a defense. 0 disables it.
    """

    rule: Rule = Rule.SUM
    norm_bound: Annotated[float, Range(0.0, 1e12)] = 0.0
    outlier_score: Annotated[float, Range(0.0, 1e6)] = 0.0
    byzantine_fraction: Annotated[float, Range(0.0, 0.49)] = 0.2
    minimum: Annotated[int, Range(3, 100_000)] = 5
    proportion: Annotated[float, Range(0.0, 1e12)] = 5.0
