"""Added faults, a plain Mahalanobis detector, and the scoring of alarms. This shares no code with FleetFed."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

_STEP_KINDS: Final = ("gross", "moderate", "detached")
_FAULT_ROWS: Final = 24
_AFTERMATH_ROWS: Final = 60
_WINDOW_ROWS: Final = 30
_ON_DELAY_ROWS: Final = 10
_URGENT_SCORE: Final = 10
_MARGIN: Final = 1.4


@dataclass
class Log:
    """A table on a regular grid, its rows per day, its first scored row, and each fault's first row and end."""

    table: pd.DataFrame
    day: int
    first: int
    faults: list[tuple[int, int]]


class Tally(NamedTuple):
    """One detector on one log. Other time is outside faults and the 60 rows after each. Shares are from 0 to 1."""

    found: int
    faults: int
    fault_share: float
    other_share: float
    false_alarms: int
    weeks: float
    longest_days: float


def runs(flags: Any) -> list[tuple[int, int]]:
    return [(first, end) for first, end in np.flatnonzero(np.diff(np.r_[0, flags, 0])).reshape(-1, 2)]


def read_log(path: Path) -> Log:
    table = pd.read_csv(path, index_col=0, parse_dates=True).astype(float)
    day = pd.Timedelta(days=1) // (table.index[1] - table.index[0])
    first = max(min(7 * day, len(table) // 3), 240)
    faults = runs(table.pop("label")) if "label" in table else []
    return Log(table, day, first, [(start, end) for start, end in faults if start >= first])


def add_faults(log: Log, scenario: str, rng: np.random.Generator) -> None:
    """Add a fault every ten days, or a lasting one every thirty. Its size comes from the last two weeks."""
    clean = log.table.to_numpy().copy()
    values = clean.copy()
    shift = rng.integers(3)
    length, spacing_days = (5 * log.day, 30) if scenario == "lasting" else (_FAULT_ROWS, 10)
    for slot in range(log.first + log.day, len(clean) - 5 * log.day, spacing_days * log.day):
        start = slot + int(rng.integers(3 * log.day))
        rows = slice(start, start + length)
        past = clean[max(start - 14 * log.day, 0) : start]
        past = past[np.isfinite(past).all(1)]
        if np.isnan(clean[start - _WINDOW_ROWS : start + _FAULT_ROWS]).any() or len(past) < 100:
            continue
        spans = np.ptp(np.quantile(past, [0.01, 0.99], axis=0), axis=0)
        followers = np.flatnonzero((pd.DataFrame(past).corr().abs() > 0.7).sum() > 1)
        kind = scenario
        if scenario == "steps":
            kind = _STEP_KINDS[(len(log.faults) + shift) % (3 if len(followers) else 2)]
        channel = rng.choice(followers if kind == "detached" else np.flatnonzero(spans))
        if kind == "rhythm":
            # The machine runs through its usual states twelve times as fast, so each row is plausible.
            values[rows] = past[-12 * np.arange(length, 0, -1) % len(past)]
        elif kind == "detached":
            # One channel repeats its own readings of another time.
            others = np.array([past[at : at + length, channel] for at in rng.integers(len(past) - length, size=10)])
            values[rows, channel] = others[np.median(abs(others - clean[rows, channel]), axis=1).argmax()]
        else:
            size = past[:, channel].std() if kind == "moderate" else spans[channel]
            values[rows, channel] += rng.choice([-3, 3]) * size
        log.faults.append((start, rows.stop))
    log.table[:] = values


def mahalanobis_alarms(log: Log) -> Any:
    """Return for each row whether an alarm is open, by a weekly fit to 28 days with the product's margin and delays."""
    values = log.table.loc[:, log.table[: log.first].nunique() > 1].to_numpy()
    is_complete = np.isfinite(values).all(1)
    score = np.full(len(values), np.nan)
    alarm, is_far = np.zeros((2, len(values)), bool)
    above = below = 0
    for row in range(log.first, len(values)):
        if (row - log.first) % (7 * log.day) == 0:
            past = np.arange(max(row - 28 * log.day, 0), row)
            past = past[is_complete[past]]
            if is_far[past].mean() < 0.2:
                past = past[~is_far[past]]
            if len(past) >= 100:
                z = (values - values[past].mean(0)) / (values[past].std(0) + 1e-6)
                inverse = np.linalg.inv(z[past].T @ z[past] / len(past) + 0.01 * np.eye(z.shape[1]))
                distance = pd.Series((z @ inverse * z).sum(1)).rolling(5).mean().to_numpy()
                score[row:] = distance[row:] / (_MARGIN * np.nanquantile(distance[past], 0.99))
        above = above + 1 if score[row] > 1 else 0
        below = below + 1 if score[row] <= 1 else 0
        begins = above >= _ON_DELAY_ROWS or score[row] >= _URGENT_SCORE
        alarm[row] = below < _WINDOW_ROWS if alarm[row - 1] else begins
        is_far[row - above + 1 : row + 1] = alarm[row]
    return alarm


def tally(log: Log, is_alarm: Any) -> Tally:
    """Judge each row's alarm. A fault is found only if an alarm begins in it."""
    is_other = log.table.notna().all(axis=1).to_numpy() & (np.arange(len(is_alarm)) >= log.first)
    is_fault = np.zeros(len(is_alarm), bool)
    for start, end in log.faults:
        is_fault[start:end] = True
        is_other[start : end + _AFTERMATH_ROWS] = False
    alarms = runs(is_alarm)
    return Tally(
        found=sum(any(start <= at < end for at, _ in alarms) for start, end in log.faults),
        faults=len(log.faults),
        fault_share=is_alarm[is_fault].mean() if log.faults else np.nan,
        other_share=is_alarm[is_other].mean(),
        false_alarms=sum(is_other[at] for at, _ in alarms),
        weeks=is_other.sum() / (7 * log.day),
        longest_days=max((is_other[at:end].sum() for at, end in alarms), default=0) / log.day,
    )


def combine(tallies: list[Tally]) -> Tally:
    """Pool the counts. The other time is that of the median log, and the faults' time is the mean over the logs."""
    found, faults, fault_share, other_share, false_alarms, weeks, longest = np.array(tallies).T
    shares = float(np.nanmean(fault_share)), float(np.median(other_share))
    return Tally(int(found.sum()), int(faults.sum()), *shares, int(false_alarms.sum()), weeks.sum(), longest.max())
