"""The demo's examples: shapes, ranges, and disjoint data of validation set and devices."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.real_datasets import real_dataset
from fleetfed_testing.small_models import with_output

from fleetfed.models import zoo
from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.datasets import PartitionConfig
from fleetfed.sdk.data.device_files import device_files
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load as load_dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, Task
from tests.shared.data.examples import write_image

pytest.importorskip("sklearn", reason="the digits come with scikit-learn")


def test_digits_are_those_of_scikit_learn() -> None:
    from sklearn.datasets import load_digits

    x, y = load_digits(return_X_y=True)
    ours = datasets.digits()
    assert np.array_equal(ours.x.reshape(len(ours), -1) * 16, x)
    assert np.array_equal(ours.y, y)


def test_validation_and_device_partitions_are_disjoint() -> None:
    partition = datasets.load("digits", PartitionConfig(devices=10, seed=3))
    total = sum(len(part) for part in partition.devices) + len(partition.validation)
    assert total == 1797
    seen = [example.tobytes() for part in (*partition.devices, partition.validation) for example in part.x]
    everything = [example.tobytes() for example in datasets.digits().x]
    assert sorted(seen) == sorted(everything)


def test_saved_partition_loads_unchanged_on_a_device(tmp_path: Path) -> None:
    part = datasets.load("digits", PartitionConfig(devices=4)).devices[0]
    part.save(tmp_path / "d" / "data.npz")
    read = load_dataset(DataConfig(path=tmp_path / "d" / "data.npz"))
    x, y = read.batch(np.arange(len(read)))
    assert np.array_equal(x, part.x)
    assert np.array_equal(y, part.y)


def test_mnist_style_archive_is_split_into_devices_and_validation(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    arrays: dict[str, Any] = {
        "x_train": rng.integers(0, 256, (400, 28, 28), dtype=np.uint8),
        "y_train": rng.integers(0, 10, 400, dtype=np.uint8),
        "x_test": rng.integers(0, 256, (50, 28, 28), dtype=np.uint8),
        "y_test": rng.integers(0, 10, 50, dtype=np.uint8),
    }
    np.savez(tmp_path / "mnist.npz", **arrays)
    partition = datasets.load(str(tmp_path / "mnist.npz"), PartitionConfig(devices=5, scheme="shards", per_device=30))
    assert [len(part) for part in partition.devices] == [30] * 5
    assert len(partition.validation) == 50


def test_custom_file_is_partitioned_for_regression_and_autoencoders(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    numbers = zoo.load_card("digits")
    numbers = with_output(replace(numbers, inputs=(Input(shape=(3,)),)), task=Task.REGRESSION, classes=0, shape=(1,))
    coder = with_output(numbers, task=Task.RECONSTRUCTION, shape=(3,))
    x = rng.normal(size=(200, 3)).astype(np.float32)
    np.savez(tmp_path / "numbers.npz", x=x, y=x.sum(axis=1))
    np.savez(tmp_path / "bare.npz", x=x)
    for card, name in ((numbers, "numbers.npz"), (coder, "bare.npz")):
        partition = datasets.load(str(tmp_path / name), PartitionConfig(devices=4, scheme="shards"), card)
        parts = (*partition.devices, partition.validation)
        assert sorted(row.tobytes() for part in parts for row in part.x) == sorted(row.tobytes() for row in x)
        partition.devices[0].save(tmp_path / "data.npz")
        read = load_dataset(DataConfig(path=tmp_path / "data.npz"), card)
        assert np.array_equal(read.x, partition.devices[0].x)
        assert np.array_equal(read.y, partition.devices[0].y)
        if card is numbers:
            assert min(np.ptp(part.y) for part in partition.devices) < np.ptp(partition.validation.y), "devices differ"


def test_an_archive_like_hmp_gives_one_volunteer_to_each_device(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    lengths = rng.integers(100, 2000, 60)
    volunteer = np.repeat(np.arange(6), 10).astype(np.uint8)
    # The first axis identifies the volunteer, so that each window shows whose it is.
    samples = rng.integers(0, 64, (int(lengths.sum()), 3), dtype=np.uint8)
    samples[:, 0] = np.repeat(volunteer, lengths) * 10
    np.savez(
        tmp_path / "hmp.npz",
        samples=samples,
        lengths=lengths,
        activity=rng.integers(0, 14, 60, dtype=np.uint8),
        volunteer=volunteer,
        volunteers=np.array(list("abcdef")),
    )
    partition = datasets.load(str(tmp_path / "hmp.npz"), PartitionConfig(devices=4))
    assert len(partition.owners) == 4
    for owner, part in zip(partition.owners, partition.devices, strict=True):
        code = "abcdef".index(owner) * 10
        assert part.x.shape[1:] == (datasets.WINDOW_SAMPLES, 3)
        assert np.allclose(part.x[..., 0], -1.5 + 3 * code / 63)
    assert float(np.abs(partition.validation.x).max()) <= 1.5
    with pytest.raises(ConfigError, match="enough recordings is only 6"):
        datasets.load(str(tmp_path / "hmp.npz"), PartitionConfig(devices=7))


@pytest.mark.parametrize("name", ["mnist.npz", "hmp.npz"])
def test_real_datasets_give_every_device_enough_examples(name: str) -> None:
    partition = datasets.load(str(real_dataset(name)), PartitionConfig(devices=8))
    assert min(len(part) for part in partition.devices) >= datasets.MIN_EXAMPLES_PER_DEVICE
    assert partition.validation.y.max() == partition.devices[0].y.max() or name == "mnist.npz"


def test_invalid_data_source_or_scheme_is_rejected(tmp_path: Path) -> None:
    for text, says in (("", "the file is empty"), ("no archive", "not a readable .npz")):
        (tmp_path / "x.npz").write_text(text)
        with pytest.raises(ConfigError, match=says):
            datasets.load(str(tmp_path / "x.npz"), PartitionConfig(devices=2))
    with pytest.raises(ConfigError):
        datasets.load(str(tmp_path / "missing.npz"), PartitionConfig(devices=2))
    np.savez(tmp_path / "y.npz", a=np.zeros(3))
    with pytest.raises(ConfigError, match="no array 'x'"):
        datasets.load(str(tmp_path / "y.npz"), PartitionConfig(devices=2))
    with pytest.raises(ConfigError, match="unknown partitioning scheme"):
        datasets.load("digits", PartitionConfig(devices=2, scheme="alphabet"))


def write(directory: Path, **files: int) -> None:
    directory.mkdir()
    for number, (name, size) in enumerate(files.items()):
        np.savez(directory / f"{name}.npz", x=np.full((size, 3), number, np.float32), y=np.arange(size) % 2)


def test_directory_maps_files_to_devices_and_holds_out_a_fifth(tmp_path: Path) -> None:
    write(tmp_path / "data", bath=10, kitchen=20)
    partition = datasets.load(str(tmp_path / "data"), PartitionConfig(devices=2))
    assert [len(part) for part in partition.devices] == [8, 16]
    assert [set(part.x.ravel()) for part in partition.devices] == [{0}, {1}]
    assert np.bincount(partition.validation.x[:, 0].astype(int)).tolist() == [2, 4]


def test_devices_keep_all_examples_if_a_validation_file_exists(tmp_path: Path) -> None:
    write(tmp_path / "data", bath=10, kitchen=20, validation=7)
    partition = datasets.load(str(tmp_path / "data"), PartitionConfig(devices=2))
    assert [len(part) for part in (*partition.devices, partition.validation)] == [10, 20, 7]


def test_device_names_are_derived_from_file_names(tmp_path: Path) -> None:
    write(tmp_path / "data", **{"Living room": 5, "g-force": 5, "keys": 5, "d-1": 5})
    (tmp_path / "data" / "notes.txt").write_text("no data")
    assert set(device_files(tmp_path / "data")) == {"living-room", "device-g-force", "device-keys", "d-1"}


def test_colliding_device_names_and_empty_directory_are_rejected(tmp_path: Path) -> None:
    write(tmp_path / "data", Bath=5, bath=5)
    with pytest.raises(ConfigError, match="both map to the device name 'bath'"):
        device_files(tmp_path / "data")
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match="no data for devices"):
        device_files(tmp_path / "empty")


def test_all_unusable_files_are_reported_in_one_error(tmp_path: Path) -> None:
    write(tmp_path / "data", bath=10)
    (tmp_path / "data" / "attic.csv").write_text("")
    (tmp_path / "data" / "kitchen.csv").write_text("a,b,c,label\n1,2,nan,0\n")
    with pytest.raises(ConfigError) as rejection:
        datasets.load(str(tmp_path / "data"), PartitionConfig(devices=3))
    first, *others = str(rejection.value).splitlines()
    assert first == "2 of 3 files cannot be used. Fix or remove them:"
    assert [("attic.csv: the file is empty" in line, "line 2, column 'c'" in line) for line in others] == [
        (True, False),
        (False, True),
    ]


def test_csv_label_and_ignored_columns_are_configurable(tmp_path: Path) -> None:
    rows = "".join(f"12:{minute},{minute},5,{minute % 2}\n" for minute in range(10, 40))
    (tmp_path / "d.csv").write_text("time,a,b,rain\n" + rows)
    reading = DataConfig(label="rain", ignore=("time",))
    [device] = datasets.load(
        str(tmp_path / "d.csv"), PartitionConfig(devices=1, scheme="iid"), data_config=reading
    ).devices
    assert device.x.shape == (24, 2)
    assert np.array_equal(device.x[:, 0] % 2, device.y)


@pytest.mark.parametrize("stray", ["list.csv", "metadata.jsonl"])
def test_table_beside_directories_of_pictures_is_no_device(tmp_path: Path, stray: str) -> None:
    for name in ("hall/cat", "hall/dog", "yard/cat"):
        (tmp_path / name).mkdir(parents=True)
        write_image(tmp_path / name / "a.png", np.zeros((4, 4), np.uint8))
    for directory in (tmp_path, tmp_path / "hall"):
        (directory / stray).write_text("file;class\n")
    assert datasets.paths_of(tmp_path / "hall") == {"hall": tmp_path / "hall"}
    assert datasets.paths_of(tmp_path) == {"hall": tmp_path / "hall", "yard": tmp_path / "yard"}


def test_directory_of_plots_does_not_hide_the_files_of_devices(tmp_path: Path) -> None:
    write(tmp_path / "data", bath=5, kitchen=5)
    (tmp_path / "data/plots").mkdir()
    write_image(tmp_path / "data/plots/a.png", np.zeros((4, 4), np.uint8))
    assert set(datasets.paths_of(tmp_path / "data")) == {"bath", "kitchen"}


@pytest.mark.parametrize("source", ["a.csv", "."])
def test_an_error_for_too_few_examples_names_the_skipped_ones(tmp_path: Path, source: str) -> None:
    (tmp_path / "a.csv").write_text("label,x\n0,1\n1,2\n0,3\n1,broken\n1,4\n")
    with pytest.raises(ConfigError, match=r"examples.*\n- .*a\.csv: skipped 1 unusable of 5 examples.*'broken'"):
        datasets.load(str(tmp_path / source), PartitionConfig(devices=3))
