"""Name examples, so that a person can find them in their source. A name must never leave the device."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset, Indices
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.splitting.fingerprints import of_records
from fleetfed.shared.system.console import printable

_MAX_QUOTED_VALUES: Final = 3


def name_examples(data: Dataset, indices: Indices, source: Path | None = None) -> list[str]:
    """Return the file of each picture or clip, and the position and the first values of any other example.

    Args:
        data, indices: the examples.
        source: the path that they were read from, if any.
    """
    rows = data.rows(indices).tolist()
    files: dict[int, Path] = {}
    if source is not None and data.all_origins is not None:
        files_by_origin = _list_files(source)
        files = {row: file for row in rows if (file := files_by_origin.get(int(data.all_origins[row])))}
    return [printable(str(files[row])) if row in files else _describe(data, row) for row in rows]


def _list_files(directory: Path) -> dict[int, Path]:
    """Return the files by their fingerprints; none if this is not a readable directory."""
    entries: list[listing.Entry] = []
    with suppress(OSError):
        entries = list(listing.files(directory))
    return dict(zip(of_records(entries).tolist(), (directory / path for path, _, _ in entries), strict=True))


def _describe(data: Dataset, row: int) -> str:
    position = f"example {row + 1:,} of {len(data.all_targets):,}"
    if data.pixels:
        return position
    # The position does not count skipped examples, so the values help to find a table's row.
    values = np.ravel(next(iter(data.all_inputs.values()))[row])[:_MAX_QUOTED_VALUES]
    return f"{position} (beginning with {', '.join(f'{value:g}' for value in values.tolist())})"
