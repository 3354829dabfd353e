"""The journal as a file: rows are read as they were written, however their statements were joined."""

from __future__ import annotations

import asyncio
import sqlite3
from concurrent.futures import Future
from pathlib import Path

import pytest
from fleetfed_testing.round_events import declined
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.gateway.engine.work_queues import MAX_QUEUED_BYTES, JournalWriter
from fleetfed.gateway.storage.journal import Journal, Rows, decline_rows, fact_rows
from fleetfed.shared.errors import StorageError
from fleetfed.shared.wire.envelope import MessageId

_INSERT = "INSERT INTO updates VALUES (?, ?, ?, ?, ?, ?, ?, ?)"


def _update(number: int, size: int = 10) -> Rows:
    id = number.to_bytes(16, "big")
    return [
        (_INSERT, (id, f"d-{number}", "1", bytes(32), b"header %d" % number, bytes(size), b"receipt %d" % number, ""))
    ]


@pytest.mark.long
@given(st.lists(st.booleans(), max_size=80))
def test_batch_mixing_updates_and_other_rows_stores_every_update(
    tmp_path_factory: pytest.TempPathFactory, kinds: list[bool]
) -> None:
    journal = Journal(tmp_path_factory.mktemp("journal") / "journal.db")
    batch: Rows = []
    for number, is_update in enumerate(kinds):
        batch += _update(number) if is_update else [("INSERT OR REPLACE INTO facts VALUES (?, ?)", (f"f{number}", 1))]
    journal.write(batch)
    wanted = {
        MessageId(number.to_bytes(16, "big")): b"header %d" % number for number, update in enumerate(kinds) if update
    }
    assert journal.headers() == wanted
    assert all(journal.receipt(id) == header.replace(b"header", b"receipt") for id, header in wanted.items())
    journal.close()


class _Held:
    """An executor that runs its work when the test asks for it."""

    def __init__(self) -> None:
        self.asked: list[tuple[Future[None], object, object]] = []

    def submit(self, work: object, *arguments: object) -> Future[None]:
        future: Future[None] = Future()
        self.asked.append((future, work, arguments))
        return future

    def finish(self) -> None:
        self.asked.pop(0)[0].set_result(None)


async def test_journal_writer_applies_backpressure_while_the_disk_is_slow(tmp_path: Path) -> None:
    disk = _Held()
    journal = Journal(tmp_path / "journal.db")
    writer = JournalWriter(journal, disk)  # type: ignore[arg-type]
    running = asyncio.create_task(writer.run())
    await writer.wait_for_space()
    writer.store(_update(1, MAX_QUEUED_BYTES))
    waiting = asyncio.create_task(writer.wait_for_space())
    for _ in range(5):
        await asyncio.sleep(0)
    assert not waiting.done()
    disk.finish()
    await waiting
    running.cancel()
    journal.close()


def test_journal_files_have_owner_only_permissions(tmp_path: Path) -> None:
    path = tmp_path / "journal.db"
    path.touch(0o644)
    journal = Journal(path)
    journal.write(_update(1))
    assert {file.name: file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {
        "journal.db": 0o600,
        "journal.db-wal": 0o600,
        "journal.db-shm": 0o600,
    }
    journal.close()


def test_failed_journal_transaction_is_rolled_back(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal.db")
    journal.write(decline_rows(declined("d-1")))
    with pytest.raises(StorageError):
        journal.write([*decline_rows(declined("d-2")), ("INSERT INTO nowhere VALUES (1)", ())])
    journal.write(fact_rows("answered", b"\x01"))
    journal.close()
    again = Journal(tmp_path / "journal.db")
    rows = again._reader.execute("SELECT device FROM declines").fetchall()
    assert rows == [("d-1",)]
    again.close()


def test_committed_batch_is_recovered_from_the_wal_without_a_clean_close(tmp_path: Path) -> None:
    """The write-ahead log alone carries a committed batch: the database file need not have been touched."""
    import shutil

    journal = Journal(tmp_path / "journal.db")
    journal.write(fact_rows("proposal", b"bytes"))
    (tmp_path / "copy").mkdir()
    for path in tmp_path.glob("journal.db*"):
        if not path.name.endswith("-shm"):
            shutil.copy(path, tmp_path / "copy")
    journal.close()
    copy = Journal(tmp_path / "copy" / "journal.db")
    assert copy.fact("proposal") == b"bytes"
    copy.close()


def test_corrupt_journal_raises_storage_error_with_the_file_name(tmp_path: Path) -> None:
    (tmp_path / "journal.db").write_bytes(b"this is no database" * 100)
    with pytest.raises(StorageError, match=r"journal\.db is corrupt"):
        Journal(tmp_path / "journal.db")


def test_a_journal_with_another_schema_is_rejected(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "journal.db")
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    with pytest.raises(StorageError, match="schema 99"):
        Journal(tmp_path / "journal.db")
