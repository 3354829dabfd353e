"""Covers databases whose paths have characters with a meaning in URLs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.settings.database_url import database_file, sqlite_url
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.system.blobstore import BlobStore


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["final?", "a#b", "100%", "%41", "a b&c=d", "me@host:1", "größe"])
def test_a_database_with_a_special_character_in_its_path_stays_in_its_directory(tmp_path: Path, name: str) -> None:
    directory = tmp_path / name
    blobs, url = BlobStore(directory / "blobs"), sqlite_url(directory / "first.db")
    with closing(CoordinatorStore(url, blobs)) as store, store.transaction():
        store.put_document("note", b"kept")
    with closing(CoordinatorStore(sqlite_url(directory / "copy.db"), blobs)) as copy:
        copy.replace_content(url)
        assert copy.document("note") == b"kept"
    assert database_file(url) == directory / "first.db"
    assert [*tmp_path.iterdir()] == [directory]


def test_database_file_path_excludes_url_options() -> None:
    assert database_file("sqlite:////srv/fleet.db?timeout=5") == Path("/srv/fleet.db")
