"""Which fixtures each release has, and the list of checksums that freezes them."""

from __future__ import annotations

import hashlib
from pathlib import Path

from tests.vectors.stored.archive import SUFFIX

RELEASES = Path(__file__).parents[1] / "releases"
SUMS = "SHA256SUMS"
FIXTURES = (
    *("fleet", "deployed", "unrehearsed", "checkpoints", "tiers", "postgresql", "joined"),
    *("rolled_back", "canary", "detector"),
)
"""What `make fixtures` writes for a release. `write.py` has the writer of each."""
_FEWER = {"9b17bace": FIXTURES[:4], "27eb084d": FIXTURES[:7], "ab995fc5": FIXTURES[:7], "2f5a3c3a": FIXTURES[7:]}
"""The last two are both of version 0.5.0, and complete each other."""


def fixtures_of(commit):
    """Return the names of the archives that a released commit must have."""
    return [name + SUFFIX for name in _FEWER.get(commit, FIXTURES)]


def stored(*names):
    """Return ``RELEASE/NAME`` for the archives of all releases that have one of these names."""
    return [f"{path.parent.name}/{name}" for name in names for path in sorted(RELEASES.glob(f"*/{name}{SUFFIX}"))]


def path_of(fixture):
    return RELEASES / (fixture + SUFFIX)


def sums_of(directory):
    """Return the lines of `SUMS` for one release's directory, in the format of ``sha256sum``."""
    paths = sorted(path for path in directory.rglob("*") if path.is_file())
    return [f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(directory.parent)}" for path in paths]


def differences(releases):
    """Return the files that have changed, disappeared or appeared since `SUMS` listed their release."""
    listed = set((releases / SUMS).read_text().splitlines())
    found = {line for directory in releases.iterdir() if directory.is_dir() for line in sums_of(directory)}
    return sorted({line.partition("  ")[2] for line in listed ^ found})
