from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from fleetfed.shared.system.files import overwrite, write_atomic


def test_atomic_write_replaces_the_file_and_sets_its_mode(tmp_path: Path) -> None:
    path = tmp_path / "new" / "file"
    write_atomic(path, b"one", mode=0o600)
    write_atomic(path, memoryview(b"two"), mode=0o600)
    assert path.read_bytes() == b"two"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("call", ["fsync", "replace"])
def test_failed_atomic_write_keeps_the_old_file_and_leaves_no_temp_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    path = tmp_path / "file"
    write_atomic(path, b"old")

    def fail(*_args: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, call, fail)
    with pytest.raises(OSError, match="No space"):
        write_atomic(path, b"new")
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


def test_overwrite_keeps_the_inode_and_truncates_old_content(tmp_path: Path) -> None:
    path = tmp_path / "small"
    overwrite(path, b"a long content")
    inode = path.stat().st_ino
    overwrite(path, b"short")
    assert (path.read_bytes(), path.stat().st_ino) == (b"short", inode)
