"""Which file a description means by a path."""

from pathlib import Path

import pytest

from fleetfed.shared.data.formats.folders.folder import Folder


def folder_of(root, names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    return Folder(root, "utf-8")


@pytest.mark.parametrize(
    ("base", "listed", "files"),
    [
        (".", "0", "run2/0.jpg"),
        (".", "run2/0.jpg", "photos/run2/0.jpg photos/run1/0.jpg"),
        (".", "C:\\me\\run2\\0.jpg", "run2/images/0.jpg run1/images/0.jpg"),
        (".", "/data/upload/7/0.jpg", "images/0.jpg"),
        (".", "0.png", "images/0.png masks/0.png"),
        ("day1", "0.jpg", "day1/left/0.jpg day2/left/0.jpg"),
        ("day1", "/home/pi/capture/0.jpg", "day1/0.jpg day2/0.jpg"),
        ("annotations", "0.jpg", "photos/0.jpg"),
    ],
)
def test_path_from_another_machine_finds_its_file(tmp_path, base, listed, files):
    assert folder_of(tmp_path, files.split()).locate(listed, Path(base)) == Path(files.split()[0])


@pytest.mark.parametrize(
    ("base", "listed", "files"),
    [
        (".", "run1/0.jpg", "run2/0.jpg"),
        (".", "run1/images/0.jpg", "run2/images/0.jpg"),
        (".", "val/0.jpg", "train/0.jpg"),
        ("day1", "0.jpg", "day1/1.jpg day2/0.jpg"),
    ],
)
def test_missing_file_is_not_its_namesake_in_another_directory(tmp_path, base, listed, files):
    assert folder_of(tmp_path, files.split()).locate(listed, Path(base)) is None


@pytest.mark.long
def test_any_number_of_files_may_share_a_name(tmp_path):
    names = [f"run{number}/0.jpg" for number in range(1100)]
    folder = folder_of(tmp_path, names)
    assert [folder.locate(f"/home/me/{name}", Path()) for name in names] == list(map(Path, names))
