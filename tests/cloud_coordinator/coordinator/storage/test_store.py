"""The database and the blob store."""

from __future__ import annotations

import os
import sqlite3
import tracemalloc
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.postgresql import PostgreSQL

from fleetfed.cloud_coordinator.coordinator.members.withdrawal import withdraw
from fleetfed.cloud_coordinator.coordinator.storage import tables
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import (
    History,
    Origin,
)
from fleetfed.shared.errors import ConfigError, CorruptStateError, StorageError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.envelope import MessageId
from tests.cloud_coordinator.coordinator.storage.records import EXCHANGE, MEMBER, ROUND, VERSION

# What is about the file, and nothing that a server has.
in_a_file = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
on_a_server = pytest.mark.parametrize("url", ["postgresql"], indirect=True)


def reopened(store: CoordinatorStore, url: str, blobs: BlobStore) -> CoordinatorStore:
    """What another process finds after this one."""
    store.close()
    return CoordinatorStore(url, blobs)


def test_bit_flip_that_turns_a_document_into_a_string_is_corruption(tmp_path: Path, blobs: BlobStore) -> None:
    file = tmp_path / "flipped.db"
    with closing(CoordinatorStore(f"sqlite:///{file}", blobs)) as store:
        store.put_document("note", b"content")
    data = bytearray(file.read_bytes())
    # A record's header ends with the type of its last column: even for a blob, odd for a string.
    data[data.index(b"notecontent") - 1] ^= 1
    file.write_bytes(data)
    with pytest.raises(CorruptStateError, match=r"flipped\.db is corrupt: table documents"):
        CoordinatorStore(f"sqlite:///{file}", blobs)


@pytest.mark.long_cases
def test_records_are_unchanged_after_reopening_the_store(store: CoordinatorStore, url: str, blobs: BlobStore) -> None:
    store.add_version(VERSION)
    store.open_round(ROUND)
    store.add_exchange(EXCHANGE)
    store.add_reveal(round=3, gateway="g", header=b"r" * 32, words=b"words", receipt=b"receipt")
    again = reopened(store, url, blobs)
    assert again.latest_version() == VERSION
    assert again.round(3) == ROUND
    assert again.exchange(3, "g") == replace(EXCHANGE, reveal_header=b"r" * 32, receipt=b"receipt")
    assert again.words(3, "g") == b"words"
    again.close()


@pytest.mark.long_cases
def test_large_partials_are_kept_in_the_blob_store_until_the_round_is_closed(
    store: CoordinatorStore, blobs: BlobStore
) -> None:
    words = bytes(5 * 1024 * 1024)
    store.open_round(ROUND)
    store.add_exchange(EXCHANGE)
    store.add_reveal(round=3, gateway="g", header=b"r" * 32, words=words, receipt=b"")
    assert store.words(3, "g") == words
    assert blobs.collect(store.references()) == 0
    store.forget_words(3)
    assert blobs.collect(store.references()) == 1
    with pytest.raises(StorageError, match="no partial sum from g"):
        store.words(3, "g")


@pytest.mark.long_cases
def test_interrupted_nested_transaction_is_rolled_back_entirely(
    store: CoordinatorStore, url: str, blobs: BlobStore
) -> None:
    def interrupted() -> None:
        with store.transaction():
            store.add_version(VERSION)
            with store.transaction():
                store.open_round(ROUND)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert store.latest_version() is None, "the store goes on"
    again = reopened(store, url, blobs)
    assert again.latest_version() is None
    assert again.round(3) is None
    again.add_version(VERSION)
    assert again.latest_version() == VERSION
    again.close()


@pytest.mark.long_cases
def test_device_contributions_count_only_rounds_with_a_version(store: CoordinatorStore) -> None:
    for number, version in ((1, 0), (2, 2), (3, 0), (4, 3), (5, 0)):
        store.open_round(replace(ROUND, number=number))
        before = store.devices()
        store.count_contributions([MEMBER, replace(MEMBER, device=f"new{number}")], number)
        assert store.devices() == before
        store.update_round(replace(ROUND, number=number, version=version))
    device = store.device("d")
    assert device is not None
    assert (device.first_round, device.last_round, device.contributions) == (2, 4, 2)
    assert [each.id for each in store.devices()] == ["d", "new2", "new4"]
    assert store.device("new5") is None


@pytest.mark.long_cases
def test_contributions_of_over_1000_devices_are_all_counted(store: CoordinatorStore) -> None:
    members = [replace(MEMBER, device=f"d{i}") for i in range(1_203)]
    for number in (1, 2):
        store.open_round(replace(ROUND, number=number, version=number + 1))
        store.count_contributions(members, number)
    assert {each.contributions for each in store.devices()} == {2}
    assert len(store.devices()) == 1_203


@pytest.mark.long_cases
def test_rolled_back_exchange_is_not_served_from_cache(store: CoordinatorStore) -> None:
    with suppress(KeyboardInterrupt), store.transaction():
        store.add_exchange(EXCHANGE)
        assert store.exchanges(3) == [EXCHANGE]
        raise KeyboardInterrupt
    other = replace(EXCHANGE, commit=b"other")
    store.add_exchange(other)
    assert store.exchanges(3) == [other]


@pytest.mark.long_cases
def test_old_exchanges_are_deleted_per_gateway(store: CoordinatorStore) -> None:
    for number, gateway in ((2, "g"), (2, "h"), (3, "g")):
        store.add_exchange(replace(EXCHANGE, round=number, gateway=gateway))
        store.add_reveal(round=number, gateway=gateway, header=b"r" * 32, words=b"words", receipt=b"")
    store.forget_exchanges(below=3, gateway="g")
    assert [(each.round, each.gateway) for each in store.exchanges(2) + store.exchanges(3)] == [(2, "h"), (3, "g")]
    with pytest.raises(StorageError, match="no partial sum from g"):
        store.words(2, "g")


@pytest.mark.long_cases
def test_stored_responses_are_deleted_after_request_expiry(store: CoordinatorStore) -> None:
    store.add_response(MessageId(b"1" * 16), operator="o", expires=10, response=b"one", now=1)
    store.add_response(MessageId(b"2" * 16), operator="o", expires=30, response=b"two", now=20)
    assert store.response(MessageId(b"1" * 16)) is None
    assert store.response(MessageId(b"2" * 16)) == b"two"


@pytest.mark.long_cases
def test_schema_mismatch_error_names_both_versions(store: CoordinatorStore, url: str, blobs: BlobStore) -> None:
    store.put_document("schema", b"99")
    with pytest.raises(StorageError, match=f"has schema 99, but FleetFed .* uses schema {tables.SCHEMA_VERSION}"):
        reopened(store, url, blobs)


@in_a_file
def test_non_database_file_raises_storage_error(url: str, tmp_path: Path, blobs: BlobStore) -> None:
    (tmp_path / "c.db").write_bytes(b"no database" * 100)
    with pytest.raises(StorageError, match="not a database"):
        CoordinatorStore(url, blobs)


@pytest.mark.long
@on_a_server
def test_second_store_is_rejected_until_the_first_is_closed(
    store: CoordinatorStore, url: str, blobs: BlobStore
) -> None:
    with pytest.raises(StorageError, match="another coordinator is using this database"):
        CoordinatorStore(url, blobs)
    store.add_version(VERSION)
    again = reopened(store, url, blobs)
    assert again.latest_version() == VERSION
    again.close()


@pytest.mark.long
@on_a_server
def test_disconnected_store_cannot_write_after_takeover(
    store: CoordinatorStore, url: str, blobs: BlobStore, postgresql: PostgreSQL
) -> None:
    postgresql.stop("immediate")
    postgresql.start()
    other = CoordinatorStore(url, blobs)
    for _ in range(2):
        with pytest.raises(StorageError):
            store.add_version(VERSION)
    assert other.latest_version() is None
    other.close()


@pytest.mark.parametrize("url", ["nonsense", "oracle9://x/y"])
def test_invalid_database_url_raises_config_error(url: str, blobs: BlobStore) -> None:
    with pytest.raises(ConfigError, match=r"storage\.database"):
        CoordinatorStore(url, blobs)


@pytest.mark.long_cases
def test_drop_seals_keeps_only_the_open_rounds_secret(store: CoordinatorStore) -> None:
    for number in (1, 2, 3):
        store.add_seal(number, bytes([number]) * 32)
    assert store.drop_seals(except_round=2) == 2
    assert [store.seal(number) for number in (1, 2, 3)] == [None, b"\2" * 32, None]
    assert store.drop_seals() == 1
    assert store.drop_seals() == 0


@in_a_file
def test_dropped_secret_is_wiped_from_all_database_files(store: CoordinatorStore, tmp_path: Path) -> None:
    secret = os.urandom(32)

    def traces() -> list[str]:
        return [path.name for path in tmp_path.glob("c.db*") if secret in path.read_bytes()]

    store.add_seal(1, secret)
    assert store.wipe()
    assert traces() == ["c.db"]
    with store.transaction():
        store.drop_seals()
        assert traces()
    assert traces() == []


@pytest.mark.long
@in_a_file
def test_wal_wipe_blocked_by_a_reader_is_logged(
    store: CoordinatorStore, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store.add_seal(1, b"s" * 32)
    with closing(sqlite3.connect(tmp_path / "c.db")) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM seals").fetchall()
        store.drop_seals()
        assert "log still holds the secret" in caplog.text
        assert not store.wipe()
    reader.close()
    assert store.wipe()


@pytest.mark.long_cases
def test_pruning_old_rounds_keeps_history_and_deletes_messages(store: CoordinatorStore) -> None:
    for number in (2, 3):
        store.open_round(replace(ROUND, number=number))
        store.add_exchange(replace(EXCHANGE, round=number))
    store.forget_messages(below=3)
    assert store.rounds(limit=9) == [ROUND, replace(ROUND, number=2, plan=b"", awaited=frozenset())]
    assert not store.exchanges(2)
    assert store.exchanges(3) == [EXCHANGE]


@pytest.mark.long_cases
def test_pruning_the_history_keeps_what_a_withdrawal_and_a_rollback_need(store: CoordinatorStore) -> None:
    store.add_version(replace(VERSION, version=1, origin=Origin.PUBLISHED, source=0, round=0, file=None))
    for number in range(1, 10):
        file = b"f" * 32 if number > 6 else None
        store.open_round(replace(ROUND, number=number, base=number, version=number + 1, outcome="committed"))
        store.add_version(replace(VERSION, version=number + 1, origin=Origin.ROUND, round=number, file=file))
        store.count_contributions(EXCHANGE.members if 3 <= number <= 5 else (), number)
    store.forget_history(below=9)
    assert [each.number for each in store.rounds(limit=99)] == [9, 5, 3]
    assert [each.version for each in store.versions(limit=99)] == [10, 9, 8, 5, 3, 1]
    assert store.history(10).rounds == 9
    found = withdraw(store, EXCHANGE.members[0].device)
    assert (found.contributions, found.last_version_without) == (3, 3)


@pytest.mark.long_cases
def test_byte_costs_are_summed_as_integers(store: CoordinatorStore) -> None:
    for number in (1, 2, 3):
        store.add_costs(number, {("north", "ann"): {"updates": 2, "sent": 2**40}, ("north", ""): {"sent": 1}}, keep=2)
    store.store_gain(3, 0.25)
    (row,) = store.costs(first=1, last=9, by="site", limit=9)
    assert (row["site"], row["first"], row["sent"], type(row["sent"]), row["gain"]) == ("north", 2, 2**41 + 2, int, 0.5)


@pytest.mark.long_cases
def test_references_take_no_more_memory_with_a_longer_history(store: CoordinatorStore) -> None:
    with store.transaction():
        for number in range(1, 401):
            store.add_version(replace(VERSION, version=number, file=VERSION.file if number > 398 else None))
    assert store.references() == {VERSION.file, VERSION.card}
    tracemalloc.start()
    try:
        store.references()
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    # A row in memory takes 300 bytes.
    assert peak < 60_000


@pytest.mark.long_cases
def test_history_counts_rounds_since_publish_except_rolled_back_ones(
    store: CoordinatorStore,
) -> None:
    def add(version: int, origin: Origin, source: int = 0) -> History:
        store.add_version(replace(VERSION, version=version, parent=version - 1, origin=origin, source=source))
        return store.history(version)

    assert add(1, Origin.PUBLISHED) == History(since=1, rounds=0)
    assert [add(version, Origin.ROUND).rounds for version in (2, 3, 4)] == [1, 2, 3]
    assert add(5, Origin.ROLLBACK, source=2) == History(since=5, rounds=1)
    assert add(6, Origin.ROUND) == History(since=5, rounds=2)
    assert add(7, Origin.ROLLBACK, source=6) == History(since=7, rounds=2)
    assert add(8, Origin.PUBLISHED) == History(since=8, rounds=0)
    assert store.history(4) == History(since=1, rounds=3)
