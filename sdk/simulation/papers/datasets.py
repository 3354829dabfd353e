"""Read MNIST and HMP in their download formats, and partition them among devices."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.sources import partition
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import listing
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array

Examples = tuple[Array, ...]

MNIST_DOWNLOAD_HINT: Final = (
    "Download https://storage.googleapis.com/tensorflow/tf-keras-datasets/mnist.npz, or use a directory with the IDX "
    "files of MNIST or Fashion-MNIST"
)
FASHION_MNIST_DOWNLOAD_HINT: Final = (
    "Install Debian's package dataset-fashion-mnist, or use a directory with the four files from "
    "https://github.com/zalandoresearch/fashion-mnist"
)
HMP_DOWNLOAD_HINT: Final = (
    "Download HMP from https://archive.ics.uci.edu/dataset/283, and use the .zip or the unpacked directory"
)
_RECORDING_PATH_PATTERN: Final = re.compile(
    r"(?:^|/)(?P<activity>[^/]+)/Accelerometer-[^/]*-(?P<volunteer>[fm]\d+)[^/-]*\.txt$"
)
_MAX_RECORDING_BYTES: Final = 10_000_000
"""A limit for files in a ZIP archive. The longest real recording has about a hundredth of this size."""


@dataclass(frozen=True, slots=True, eq=False)
class FleetExamples:
    """The examples of each device, and test examples that no device has."""

    devices: dict[str, Examples]
    test: Examples


def mnist(path: Path, seed: int, *, devices: int, by: str) -> FleetExamples:
    """Partition the training images among devices, as float32 of shape (n, 28, 28, 1) in 0..1.

    Args:
        path: see `MNIST_DOWNLOAD_HINT`.
        seed, devices, by: the same as for `partition`.

    Raises:
        ConfigError: the files are missing or corrupt.
    """
    (x, y), test = _load_images(path, "train", "train"), _load_images(path, "test", "t10k")
    return FleetExamples(partition(x, y, devices=devices, by=by, seed=seed), test)


def _load_images(path: Path, part: str, prefix: str) -> Examples:
    if path.is_dir():
        images, labels = (sorted(path.glob(f"{prefix}-{kind}*ubyte*")) for kind in ("images", "labels"))
        if not (images and labels):
            raise ConfigError(
                f"{path} is missing {prefix}-images-idx3-ubyte.gz or the matching label file. {MNIST_DOWNLOAD_HINT}"
            )
        loaded = dataset.load(DataConfig(path=images[-1], labels=labels[-1]))
    elif not zipfile.is_zipfile(path):
        raise ConfigError(f"{path} is not an .npz file. {MNIST_DOWNLOAD_HINT}")
    else:
        loaded = dataset.load(DataConfig(path=path, x=f"x_{part}", y=f"y_{part}"))
    if loaded.x.shape[1:] != (28, 28) or loaded.x.dtype != np.uint8:
        raise ConfigError(
            f"{path} contains an array of dtype {loaded.x.dtype} and shape {loaded.x.shape}, not 28 x 28 images "
            f"of dtype uint8. {MNIST_DOWNLOAD_HINT}"
        )
    return (loaded.x.astype(np.float32) / 255)[..., None], loaded.y


def hmp(path: Path, seed: int) -> FleetExamples:
    """Give each volunteer's recordings to one device. A fifth of the complete recordings is held out for testing.

    Args:
        path: see `HMP_DOWNLOAD_HINT`; or an ``.npz`` with the arrays that `datasets.partition_by_volunteer` takes.
        seed: chooses the test recordings.

    Raises:
        ConfigError: the files are missing or corrupt.
    """
    try:
        if path.suffix == ".npz":
            with np.load(path) as file:
                arrays = {name: file[name] for name in ("samples", "lengths", "activity", "volunteer", "volunteers")}
        else:
            arrays = _load_recordings(path)
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile) as error:
        raise ConfigError(f"{path} cannot be read as the HMP dataset ({error}). {HMP_DOWNLOAD_HINT}") from error
    parts = datasets.partition_by_volunteer(arrays, datasets.PartitionConfig(devices=0), np.random.default_rng(seed))
    devices: dict[str, Examples] = {
        name: (part.x, part.y) for name, part in zip(parts.owners, parts.devices, strict=True)
    }
    return FleetExamples(devices, (parts.validation.x, parts.validation.y))


def _load_recordings(path: Path) -> dict[str, Array]:
    recordings = sorted(_read_recording_files(path), key=lambda recording: recording[0][0])
    if not recordings:
        raise ValueError("it contains no files named like Walk/Accelerometer-2011-03-24-09-51-07-walk-f1.txt")
    samples = [np.array(text.split(), dtype=np.int64).reshape(-1, 3) for _, text in recordings]
    _, activity = np.unique([name["activity"] for name, _ in recordings], return_inverse=True)
    volunteers, volunteer = np.unique([name["volunteer"] for name, _ in recordings], return_inverse=True)
    return {
        "samples": np.concatenate(samples),
        "lengths": np.array([len(recording_samples) for recording_samples in samples]),
        "activity": activity,
        "volunteer": volunteer,
        "volunteers": volunteers,
    }


def _read_recording_files(path: Path) -> Iterator[tuple[re.Match[str], bytes]]:
    """Yield each recording's name and content. Skip the directories that end in ``_MODEL``, which hold copies."""
    if path.is_dir():
        for file in (path / relative for relative, _, _ in listing.files(path)):
            if (name := _RECORDING_PATH_PATTERN.search(file.as_posix())) and not name["activity"].endswith("_MODEL"):
                yield name, file.read_bytes()
        return
    with zipfile.ZipFile(path) as archive:
        for entry in archive.infolist():
            if (name := _RECORDING_PATH_PATTERN.search(entry.filename)) and not name["activity"].endswith("_MODEL"):
                if entry.file_size > _MAX_RECORDING_BYTES:
                    raise ValueError(f"{entry.filename} is too large to be a recording")
                yield name, archive.read(entry)
