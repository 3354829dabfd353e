"""Decide when a backtest's fleet trains. This uses only the times of the readings, never their values."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.shared.data.readings.windows import DAY_SECONDS
from fleetfed.shared.errors import ConfigError

WEEK_SECONDS: Final = 7 * DAY_SECONDS
_UNIT_SECONDS: Final = {"d": DAY_SECONDS, "h": 3600.0, "min": 60.0, "s": 1.0}


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that gives a value of at least 2."""
    unit = next((name for name, size in _UNIT_SECONDS.items() if seconds >= 2 * size), "s")
    return f"{round(seconds / _UNIT_SECONDS[unit], 1):g} {unit}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """The times of a backtest.

    Attributes:
        starts: for each machine, the Unix time to which the other fields are relative.
        releases: the seconds after the start at which the fleet trains. The replay begins at the first release.
        end: the seconds after the start at which the last log ends.
    """

    starts: dict[str, float]
    releases: list[float]
    end: float

    def describe(self) -> list[str]:
        """Return the timeline as sentences."""
        first = self.releases[0]
        renewals = "without a renewal"
        if len(self.releases) > 1:
            renewals = f"with a renewal every {format_duration(self.releases[1] - first)}"
        lines = [
            f"The first {format_duration(first)} are for learning, and are not scored (--learn).",
            f"The other {format_duration(self.end - first)} are replayed {renewals} (--renew).",
        ]
        if len(set(self.starts.values())) > 1:
            lines.append("The machines' logs cover different times, so they are replayed as if all had begun together.")
        return lines


def plan(
    spans: Mapping[str, tuple[float, float]], period: float, window: int, learn: float, renew: float, *, min_rows: int
) -> Timeline:
    """Return the timeline for some logs.

    Args:
        spans: the Unix times at which each machine's log begins and ends.
        period: the seconds between rows.
        window: the number of rows in a window.
        learn: the length in seconds of the initial training period. 0 means a third of the log, but at most a week.
        renew: the seconds between releases; 0 for a single release.
        min_rows: the minimum number of rows from which the model can learn.

    Raises:
        ConfigError: the logs are too short, or an option does not fit them.
    """
    firsts, lasts = np.array(list(spans.values())).T
    max_concurrent = max(np.count_nonzero((firsts <= start) & (start < lasts)) for start in firsts)
    if max_concurrent > len(spans) / 2:
        firsts[:] = firsts.min()
    lengths = lasts - firsts
    min_seconds = min_rows * period
    needs = f"a model needs {format_duration(min_seconds)} to learn, at a row every {period:g} s"
    if 0 < learn < min_seconds:
        raise ConfigError(f"--learn is {format_duration(learn)}, but {needs}. Raise it")
    if 0 < renew < window * period:
        raise ConfigError(f"--renew must be at least one window ({format_duration(window * period)}), or 0 for never")
    end = float(lengths.max())
    if max(learn, min_seconds) >= end:
        remedy = "but --learn takes all of that. Lower it" if learn else f"but {needs}. Pass a longer log"
        raise ConfigError(f"the log covers {format_duration(end)}, {remedy}")
    learn = learn or max(min(WEEK_SECONDS, float(np.median(lengths)) / 3), min_seconds)
    releases = np.arange(learn, end, renew or end).tolist()
    return Timeline(starts=dict(zip(spans, firsts.tolist(), strict=True)), releases=releases, end=end)
