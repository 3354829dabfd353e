"""A corrupt store of readings keeps its readable rows, also across a power cut during the repair."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from fleetfed.shared.data.readings.recording import READING_DTYPE, Stretch
from fleetfed.shared.data.readings.store import Changes, ReadingStore, list_machines, read_recording
from fleetfed.shared.system import salvage

UNITS = {"flow": ""}
PAGE_BYTES = 4096
LABEL = Stretch(10, 20, "valve")


def open_store(path: Path) -> closing[ReadingStore]:
    return closing(ReadingStore(path, UNITS, max_bytes=1 << 20))


def zero_page(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset // PAGE_BYTES * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))


def page_of_readings(number: int) -> np.ndarray:
    return np.array([(250 * number + second, number) for second in range(250)], READING_DTYPE)


def kept_pages(path: Path) -> set[float]:
    return set(read_recording(path, "p", UNITS).readings["flow"]["value"].tolist())


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return a store after a power cut. It has ten pages of readings, and its label is only in the log."""
    original = tmp_path / "original" / "readings.db"
    with open_store(original) as store:
        for number in range(10):
            store.write({"p": Changes({"flow": page_of_readings(number)}, serial=7)})
    with open_store(original) as store:
        store.write({"p": Changes(stretches=[LABEL])})
        return shutil.copytree(original.parent, tmp_path / "state") / original.name


@pytest.mark.long_cases
@pytest.mark.parametrize("lost", [{0}, {9}, {2, 4}])
def test_corrupt_pages_cost_only_their_own_rows(path: Path, lost: set[int]) -> None:
    for number in lost:
        zero_page(path, path.read_bytes().rindex(page_of_readings(number).tobytes()))
    with open_store(path) as store:
        assert (store.serial("p"), store.count_labels("p")) == (7, 1)
    assert [(file, file.stat().st_mode & 0o077) for file in path.parent.iterdir()] == [(path, 0)]
    assert kept_pages(path) == set(range(10)) - lost


@pytest.mark.long
def test_machine_is_restored_from_its_readings_if_its_table_is_lost(path: Path) -> None:
    with closing(sqlite3.connect(path)) as db:
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'machines'").fetchone()
    zero_page(path, (page - 1) * PAGE_BYTES)
    with open_store(path):
        assert list_machines(path) == ["p"]


def test_power_cut_at_any_step_of_the_repair_loses_nothing_and_leaves_no_copy(path, tmp_path, monkeypatch) -> None:
    cuts: list[Path] = []

    def cut_before(method):
        def run(*arguments, **options):
            cuts.append(shutil.copytree(path.parent, tmp_path / f"cut-{len(cuts)}") / path.name)
            return method(*arguments, **options)

        return run

    zero_page(path, path.read_bytes().rindex(page_of_readings(5).tobytes()))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", cut_before(Path.replace))
        patch.setattr(Path, "unlink", cut_before(Path.unlink))
        with open_store(path):
            assert len(cuts) > 4
    for cut in cuts:
        with open_store(cut) as store:
            assert (store.count_labels("p"), len(kept_pages(cut))) == (1, 9)
        assert list(cut.parent.iterdir()) == [cut]


def test_read_only_connection_sees_the_log_and_changes_no_file(path: Path) -> None:
    Path(f"{path}-shm").unlink()
    before = {file: file.read_bytes() for file in path.parent.iterdir()}
    with closing(salvage.open_read_only(path)) as db:
        assert db.execute("SELECT label FROM stretches").fetchall() == [("valve",)]
    assert {file: file.read_bytes() for file in path.parent.iterdir()} == before
