"""A directory's listing has the user's own files, once each."""

import os

import pytest

from fleetfed.shared.data.formats import listing


def write(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("x")


def listed(directory):
    return [str(path) for path, _, _ in listing.files(directory)]


@pytest.mark.parametrize(
    "stray",
    ["cat/@eaDir/1.png/THUMB.png", "cat/._1.png", "__MACOSX/cat/1.png", "#recycle/2.png", "~$log.csv", "cat/Thumbs.db"],
)
def test_files_of_other_programs_are_left_out(tmp_path, stray):
    write(tmp_path, "cat/1.png", stray)
    assert listed(tmp_path) == ["cat/1.png"]
    assert listing.children(tmp_path) == [tmp_path / "cat"]


@pytest.mark.parametrize("marker", [listing.RESULTS_MARKER, listing.FLEET_MARKER])
def test_results_are_left_out_unless_they_are_asked_for(tmp_path, marker):
    write(tmp_path, "pump.csv", "out/alarms.csv", f"out/{marker}")
    assert listed(tmp_path) == ["pump.csv"]
    assert listed(tmp_path / "out") == ["alarms.csv"]


@pytest.mark.parametrize(
    ("link", "target"),
    [("cat/cat", "data/cat"), ("a", "data/dog"), ("cat/up", "."), ("cat/loop", "data/cat/loop"), ("gone", "nowhere")],
)
def test_a_link_adds_no_file_twice(tmp_path, link, target):
    write(tmp_path, "data/cat/1.png", "data/dog/1.png", "other/1.png")
    (tmp_path / "data" / link).symlink_to(tmp_path / target)
    assert listed(tmp_path / "data") == ["cat/1.png", "dog/1.png"]


def test_links_to_other_places_are_followed(tmp_path):
    write(tmp_path, "data/.all/1.png", "other/2.png")
    (tmp_path / "data/cat").symlink_to(tmp_path / "data/.all")
    (tmp_path / "data/dog").symlink_to(tmp_path / "other")
    (tmp_path / "data/3.png").symlink_to(tmp_path / "other/2.png")
    os.mkfifo(tmp_path / "data/pipe.png")
    assert listed(tmp_path / "data") == ["3.png", "cat/1.png", "dog/2.png"]


def test_a_missing_directory_is_an_error(tmp_path):
    with pytest.raises(FileNotFoundError):
        listed(tmp_path / "missing")
