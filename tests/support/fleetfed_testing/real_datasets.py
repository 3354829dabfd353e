"""Find the real datasets, which are not part of the repository."""

from __future__ import annotations

import os
from pathlib import Path

import pytest


def real_dataset(name: str) -> Path:
    """Return a file in the directory ``FLEETFED_DATASETS``, or skip the test if it is not there."""
    directory = os.environ.get("FLEETFED_DATASETS")
    if not directory or not (path := Path(directory, name)).exists():
        pytest.skip(f"set FLEETFED_DATASETS to a directory that contains {name}")
    return path
