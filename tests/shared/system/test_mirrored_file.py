"""Covers the mirrored file: a completed write survives a power cut, and the corruption of one copy."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
from fleetfed_testing.fragile_disk import FragileDisk, PowerCutError

from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.system.mirrored_file import MirroredFile

CONTENTS = (b"first", b"a longer second", b"3rd", b"fourth", b"fifth")


class ForgetfulDisk(FragileDisk):
    """Tears every write that has no sync."""

    def write_at(self, path: Path, offset: int, data: bytes, *, sync: bool = False) -> None:
        super().write_at(path, offset, data if sync else data[:-1] + bytes([data[-1] ^ 1]), sync=sync)


@pytest.mark.parametrize("disk", [FragileDisk, ForgetfulDisk])
def test_a_power_cut_leaves_the_last_completed_write_or_the_next(tmp_path: Path, disk: type[FragileDisk]) -> None:
    for cut in itertools.count():
        path, done = tmp_path / str(cut), 0
        file = MirroredFile(path, disk=disk(cut, lossy=True))
        try:
            for content in CONTENTS:
                file.write(content)
                done += 1
        except PowerCutError:
            assert MirroredFile(path).read() in (None, *CONTENTS)[done : done + 2]
        else:
            assert MirroredFile(path).read() == CONTENTS[-1]
            return


@pytest.mark.parametrize("order", [("value", "value.copy"), ("value.copy", "value")])
def test_a_corrupt_copy_is_restored_from_the_other(tmp_path: Path, order: tuple[str, str]) -> None:
    file = MirroredFile(tmp_path / "value")
    for content in CONTENTS:
        file.write(content)
    for name in order:
        (tmp_path / name).write_bytes(b"")
        assert MirroredFile(tmp_path / "value").read() == CONTENTS[-1]
    for name in order:
        (tmp_path / name).write_bytes(bytes(100))
    with pytest.raises(CorruptStateError):
        MirroredFile(tmp_path / "value").read()
