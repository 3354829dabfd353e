"""Decide which files belong to which machine."""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fleetfed.sdk.backtest.timeline import WEEK_SECONDS
from fleetfed.shared.data.readings.logs.reader import LogReader
from fleetfed.shared.model.arrays import Array


@dataclass(frozen=True, eq=False)
class Part:
    """What one file holds about one machine.

    Attributes:
        path: the file, as an absolute path.
        machine: the machine's name in the file's machine column, or an empty string.
        readings: an array of `READING_DTYPE` for each channel, in order of time and not empty.
        reader: the file's reader, which holds the labels.
    """

    path: Path
    machine: str
    readings: dict[str, Array]
    reader: LogReader

    @functools.cached_property
    def spans(self) -> dict[str, list[float]]:
        """Each channel's first and last Unix time, ignoring 1 % of the readings at each end in case of stray times."""
        return {name: np.quantile(values["time"], [0.01, 0.99]).tolist() for name, values in self.readings.items()}


def group_parts(parts: Sequence[Part], files: str, notes: list[str]) -> dict[str, list[Part]]:
    """Return each machine's parts, keyed by a non-empty machine name. ``files`` is `Hints.files`."""
    paths = {part.path for part in parts}
    if len(paths) == 1:
        return {part.machine or part.path.stem: [part] for part in parts}
    root = Path(os.path.commonpath(list(paths)))
    groups: dict[str, list[Part]] = {}
    for part in parts:
        directory = "" if files else _directory_name(part.path.parent, root)
        groups.setdefault(part.machine or directory or root.name or "machine", []).append(part)
    if not files:
        pairs = (pair for group in groups.values() for pair in itertools.combinations(group, 2))
        if any(_conflict(*pair) for pair in pairs):
            files = "machines"
            notes.append("Each file is a machine, because their times overlap. --files parts joins them.")
        elif len(groups) == 1 and not parts[0].machine and _are_far_apart(parts):
            files = "machines"
            notes.append("Each file is a machine, because their times are weeks apart. --files parts joins them.")
        elif len(groups) == 1:
            notes.append(f"The {len(paths)} files are parts of one machine's log. --files machines separates them.")
        elif not all(part.machine for part in parts):
            notes.append("Each directory is a machine. --files changes that.")
    if files != "machines":
        return groups
    has_unique_stems = len({path.with_suffix("") for path in paths}) == len(paths)
    groups = {}
    for part in parts:
        path = part.path.with_suffix("") if has_unique_stems else part.path
        groups[f"{path.relative_to(root).as_posix()} {part.machine}".strip()] = [part]
    return groups


def _directory_name(directory: Path, root: Path) -> str:
    """Return the path relative to ``root``, without date directories such as 2024 or 2024/05/01."""
    dates = re.compile(r"/(19|20)\d\d([-_/]?\d\d?){0,2}(?=/|$)")
    return dates.sub("", directory.as_posix()).removeprefix(dates.sub("", root.as_posix())).strip("/")


def _are_far_apart(parts: Sequence[Part]) -> bool:
    """Return whether the median gap between parts exceeds both two weeks and the longest part."""
    starts, ends = np.array(sorted(min(part.spans.values()) for part in parts)).T
    return bool(np.median(starts[1:] - ends[:-1]) > max(2 * WEEK_SECONDS, *(ends - starts)))


def _conflict(first: Part, second: Part) -> bool:
    """Return whether two parts disagree on a channel, while overlapping for over a tenth of the shorter part."""
    for name in first.readings.keys() & second.readings.keys():
        first_readings = first.readings[name]
        second_readings = second.readings[name]
        (start, end), (other_start, other_end) = first.spans[name], second.spans[name]
        overlap = min(end, other_end) - max(start, other_start)
        if overlap <= min(end - start, other_end - other_start) / 10:
            continue
        _, first_indices, second_indices = np.intersect1d(
            first_readings["time"], second_readings["time"], assume_unique=True, return_indices=True
        )
        if (
            not len(first_indices)
            or np.mean(first_readings["value"][first_indices] != second_readings["value"][second_indices]) > 0.1
        ):
            return True
    return False
