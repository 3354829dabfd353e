"""The temporary subscriptions that one process leaves to the next."""

from __future__ import annotations

from pathlib import Path

from fleetfed.shared.mqtt import leftovers
from fleetfed.shared.wire.limits import MAX_SUBSCRIPTIONS


def test_leftover_topics_round_trip_through_the_state_file(tmp_path: Path) -> None:
    for topics in ({"ff1/demo/_/b/blob/0a/1", "a-b"}, {"c"}, set()):
        leftovers.write(tmp_path, topics)
        assert leftovers.read(tmp_path) == topics
    assert not list(tmp_path.iterdir())


def test_corrupt_lines_and_wildcards_are_skipped(tmp_path: Path) -> None:
    (tmp_path / leftovers.FILE_NAME).write_bytes(b"a/1\n\xff\0\n#\na/+\n" + b"a" * 257 + b"\n\na/2")
    assert leftovers.read(tmp_path) == {"a/1", "a/2"}


def test_the_number_of_topics_is_bounded(tmp_path: Path) -> None:
    leftovers.write(tmp_path, {str(number) for number in range(1000)})
    assert len(leftovers.read(tmp_path)) == 2 * MAX_SUBSCRIPTIONS


def test_leftover_topics_are_not_stored_without_a_usable_directory(tmp_path: Path) -> None:
    for directory in (None, tmp_path / "missing"):
        leftovers.write(directory, {"a"})
        assert leftovers.read(directory) == set()
