"""Which entries of a directory are devices."""

import pytest

from fleetfed.sdk.data.device_files import device_files, note_left_out, validation_file
from fleetfed.shared.errors import ConfigError


def touch(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("a,label\n1,0\n")
    return directory


def test_each_format_gives_a_device_and_other_files_are_named(tmp_path):
    touch(tmp_path, "a.csv", "b.TSV", "c.csv.gz", "d.jsonl.gz", "validation.tsv.gz", "e.xlsx", "f.txt", "README.md")
    assert list(device_files(tmp_path)) == ["a", "b", "c", "d"]
    assert validation_file(tmp_path).name == "validation.tsv.gz"
    (note,) = note_left_out(tmp_path)
    assert "of 'e.xlsx', 'f.txt'. " in note
    assert "'f.txt' is a device's table, rename it to end in .csv" in note


def test_text_files_are_devices_if_nothing_else_is(tmp_path):
    touch(tmp_path, "a.txt", "b.log", "README.txt", "labels.txt")
    assert (list(device_files(tmp_path)), note_left_out(tmp_path)) == (["a", "b"], [])


def test_tables_of_splits_are_not_devices(tmp_path):
    assert list(device_files(touch(tmp_path, "train.csv", "tram.csv", "validation.csv"))) == ["train", "tram"]
    with pytest.raises(ConfigError, match="'test', 'train' are splits, not devices"):
        device_files(touch(tmp_path, "test.csv"))


def test_held_out_split_beside_devices_is_no_device(tmp_path):
    assert len(device_files(touch(tmp_path, "a/cat/0.png", "lab-test/cat/0.png", "test2/cat/0.png"))) == 3
    with pytest.raises(ConfigError, match=r"test is a split, not a device.*rename it to validation\. "):
        device_files(touch(tmp_path, "test/cat/0.png"))


def test_unpacked_archive_of_an_export_is_a_device(tmp_path):
    touch(tmp_path, "a/cat/0.png", "b/v3/train/cat/0.png", "b/v3/valid/cat/1.png", "b/__MACOSX/v3/train/cat/._0.png")
    assert (list(device_files(tmp_path)), note_left_out(tmp_path)) == (["a", "b"], [])
