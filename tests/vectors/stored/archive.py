"""Pack a directory into a fixture, and unpack it."""

from __future__ import annotations

import io
import json
import os
import re
import tarfile
import time
from pathlib import Path

SUFFIX = ".tar.xz"
MAX_BYTES = 1_000_000
_LEFT_OUT = {"logs", "__pycache__", "report.html", "report.json", "accuracy.png", "mosquitto.conf"}
"""No program reads these again."""


def make_paths_relative(directory):
    """Let the settings find their files wherever the directory is."""
    for path in directory.rglob("*.toml"):
        relative = os.path.relpath(directory, path.parent)
        path.write_text(re.sub(f'(?<="){re.escape(str(directory))}', relative, path.read_text()))


def _anonymous(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name in _LEFT_OUT else member


def pack(directory, facts, target):
    """Write the directory, with the facts and the present time in ``facts.json``."""
    (directory / "facts.json").write_text(json.dumps({"now": time.time_ns() // 10**6, **facts}, indent=1))
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as archive:
        archive.add(directory, ".", filter=_anonymous)
    assert packed.tell() < MAX_BYTES, f"{target.name} would have {packed.tell()} bytes"
    target.write_bytes(packed.getvalue())


def unpack(file, directory):
    """Extract a fixture, and return its facts."""
    with tarfile.open(file) as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(directory)
    return json.loads((directory / "facts.json").read_text())
