"""The data are read in the forms in which they are downloaded."""

from __future__ import annotations

import gzip
import shutil
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.sdk.data import datasets as sources
from fleetfed.sdk.simulation.papers import datasets
from fleetfed.shared.errors import ConfigError


def write_mnist(path: Path) -> dict[str, Any]:
    """Write scikit-learn's digits, enlarged to 28 x 28, as Keras's ``mnist.npz``."""
    digits = sources.digits()
    x = np.pad(np.kron(digits.x[..., 0] * 255, np.ones((3, 3))), ((0, 0), (2, 2), (2, 2))).astype(np.uint8)
    y = digits.y.astype(np.uint8)
    arrays: dict[str, Any] = {"x_train": x[:200], "y_train": y[:200], "x_test": x[200:260], "y_test": y[200:260]}
    np.savez(path, **arrays)
    return arrays


@pytest.mark.long
def test_mnist_loads_identically_from_npz_and_idx_files(tmp_path: Path) -> None:
    for name, array in write_mnist(tmp_path / "mnist.npz").items():
        kind = "images-idx3" if name.startswith("x") else "labels-idx1"
        head = struct.pack(f">HBB{array.ndim}I", 0, 8, array.ndim, *array.shape)
        file = tmp_path / f"{'train' if name.endswith('train') else 't10k'}-{kind}-ubyte.gz"
        file.write_bytes(gzip.compress(head + array.tobytes()))
    one, other = (datasets.mnist(path, 1, devices=4, by="shards") for path in (tmp_path / "mnist.npz", tmp_path))
    np.testing.assert_equal((one.devices, one.test), (other.devices, other.test))
    assert (one.devices["d-01"][0].shape, one.test[0].max()) == ((50, 28, 28, 1), 1)


def test_hmp_loads_identically_from_archive_and_directory(tmp_path: Path) -> None:
    for directory in ("Walk", "Walk_MODEL", "Drink_glass"):
        for number in range(12):
            volunteer, code = (("f1", 63), ("m10", 0))[number % 2]
            name = f"Accelerometer-2011-03-24-09-51-{number:02}-{directory.lower()}-{volunteer}.txt"
            path = tmp_path / "unpacked" / "HMP_Dataset" / directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(f"{code} 21 42\r\n".encode() * 320)
    archive = Path(shutil.make_archive(str(tmp_path / "hmp"), "zip", tmp_path / "unpacked"))
    one, other = (datasets.hmp(path, 1) for path in (archive, tmp_path / "unpacked"))
    np.testing.assert_equal((one.devices, one.test), (other.devices, other.test))
    assert {name: set(x[..., 0].ravel()) for name, (x, _) in one.devices.items()} == {"f1": {1.5}, "m10": {-1.5}}
    labels = np.concatenate([y for _, y in (*one.devices.values(), one.test)])
    assert np.bincount(labels).tolist() == [12 * 4, 12 * 4]


def test_invalid_dataset_error_names_the_download_source(tmp_path: Path) -> None:
    (tmp_path / "garbage.zip").write_bytes(b"no archive")
    for path in (tmp_path, tmp_path / "garbage.zip"):
        with pytest.raises(ConfigError, match=r"archive\.ics\.uci\.edu"):
            datasets.hmp(path, 1)
    with pytest.raises(ConfigError, match=r"mnist\.npz"):
        datasets.mnist(tmp_path, 1, devices=2, by="iid")
