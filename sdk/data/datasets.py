"""Load the dataset of a demo: scikit-learn's digits, MNIST, wrist accelerometer data, or custom files."""

from __future__ import annotations

import gzip
import importlib.util
import re
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.sdk.data import schemes
from fleetfed.sdk.data.schemes import Indices
from fleetfed.shared.data import box_rows, dataset, media, sources, store
from fleetfed.shared.data.box_layout import is_export
from fleetfed.shared.data.config import SAMPLE_WEIGHT, DataConfig
from fleetfed.shared.data.readings.examples import has_readings
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import extras
from fleetfed.shared.wire import limits

MINIMUM: Final = 16
"""Smallest number of examples per device: one batch."""
_VALIDATION: Final = 0.2
_MNIST_PER_DEVICE: Final = 600
"""As many as FedKeeper's 100 clients had of 60,000."""
_MAX_MIB: Final = 4096
"""Largest size in MiB of a file with the examples of all devices."""
_ENDINGS: Final = (".npz", ".csv", ".parquet", ".jsonl", ".ndjson")
_MAX_NAMED: Final = 10
"""Most files whose problems one error lists."""
_VALIDATION_FILE: Final = "validation"
_TAKEN: Final = frozenset({"broker", "coordinator", "keys", "logs", "operator", "watcher"})
WINDOW: Final = 128
"""Samples of one accelerometer window: 4 s at 32 Hz."""
_STRIDE: Final = WINDOW // 2


@dataclass(frozen=True, slots=True, eq=False)
class Examples:
    """Examples with their labels or targets, as in a `Dataset`.

    Attributes:
        x: shape (n, ...).
        y: shape (n, ...); class indices are int32 of shape (n,).
        w: sample weights, or None.
    """

    x: NDArray[Any]
    y: NDArray[Any]
    w: NDArray[Any] | None = None

    def __len__(self) -> int:
        return int(self.y.shape[0])

    def take(self, indices: Indices) -> Examples:
        """Return the examples at ``indices``."""
        return Examples(self.x[indices], self.y[indices], None if self.w is None else self.w[indices])

    @property
    def arrays(self) -> tuple[Any, Any, Any]:
        """The examples as ``(x, y, sample_weight)``, with None for what is missing."""
        return self.x, self.y if self.y.size else None, self.w

    def save(self, path: Path) -> None:
        """Write an ``.npz`` that devices and the coordinator can read."""
        path.parent.mkdir(parents=True, exist_ok=True)
        arrays: dict[str, Any] = {name: self.x[name] for name in self.x.dtype.names or ()} or {"x": self.x}
        for stem, values in (("y", self.y), (SAMPLE_WEIGHT, self.w)):
            if values is not None and values.size:
                arrays |= {f"{stem}_{name}": values[name] for name in values.dtype.names or ()} or {stem: values}
        np.savez(path, **arrays)

    @property
    def kinds(self) -> NDArray[np.int32]:
        """Return the class of each example, or the decile of a numeric target."""
        if box_rows.are_boxes(self.y):
            return box_rows.main_classes(self.y)
        targets = [self.y[name] for name in self.y.dtype.names or ()] or [self.y]
        targets = [
            np.unique(y, return_inverse=True)[1].reshape(y.shape) if y.dtype.kind in "OUSb" else y for y in targets
        ]
        for y in targets:
            if y.ndim == 1 and y.dtype.kind in "iu":
                return y
        first = targets[0].reshape(len(self), -1)[:, :1].ravel()
        places = np.argsort(np.argsort(first, kind="stable"), kind="stable")
        return (10 * places // max(len(places), 1)).astype(np.int32) if first.size else np.zeros(len(self), np.int32)


@dataclass(frozen=True, slots=True, eq=False)
class Partition:
    """Examples distributed over devices.

    Attributes:
        source: description of the examples.
        devices: one part per device.
        validation: validation set of the coordinator, which may be empty; no device has any of it.
        how: description of the partitioning.
        owners: one name per device, where the examples have owners.
        notes: notes for the user on skipped or suspicious data.
    """

    source: str
    devices: tuple[Examples, ...]
    validation: Examples
    how: str
    owners: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionConfig:
    """Settings for distributing examples over devices.

    Attributes:
        devices: number of devices.
        scheme: ``dirichlet``, ``shards`` or ``iid``; without effect where the examples have owners.
        alpha: concentration of the Dirichlet distribution.
        seed: seed of all randomness.
        per_device: most examples of a device; 0 for the source's own limit.
        pooling: whether a validation set may be pooled from the files of the devices.
    """

    devices: int
    scheme: str = "dirichlet"
    alpha: float = 0.5
    seed: int = 0
    per_device: int = 0
    pooling: bool = True


def load(
    source: str, partitioning: PartitionConfig, card: ModelCard | None = None, reading: DataConfig | None = None
) -> Partition:
    """Read a source and distribute its examples over devices.

    Args:
        source: ``digits``, or the path of a file: an ``.npz`` in the form of ``mnist.npz`` or ``hmp.npz``, or what
            devices read (docs/how-to/data.md). A directory may have a source for each device, see `files`.
        partitioning: the partitioning settings.
        card: card of the model, which the examples must fit.
        reading: how to read custom files, such as the name of a table's label column; without a path.

    Raises:
        ConfigError: the source is missing, does not fit the model, or is too small for this many devices.
    """
    rng = np.random.default_rng(partitioning.seed)
    path = Path(source)
    reading = replace(reading or DataConfig(), max_mib=_MAX_MIB)
    notes: list[str] = []
    if is_per_device(path):
        # Pooled examples have no statistics of their own, and pooled windows would overlap those that train.
        is_logs = has_readings(first_source(source, reading), card)
        pools = partitioning.pooling and not is_logs and not (card and card.scales_on_device)
        return replace(_directory(path, rng if pools else None, card, reading, notes), notes=tuple(notes))
    known = None if source == "digits" or not zipfile.is_zipfile(path) else _known(path, partitioning, rng)
    if known is not None:
        return known
    if source == "digits":
        examples = digits()
    else:
        [examples] = _read([path], card, reading, notes)
    order = rng.permutation(len(examples))
    held = int(len(order) * _VALIDATION)
    training = examples.take(order[held:])
    validation = examples.take(order[:held])
    return replace(
        _partition(path.stem, training, validation, partitioning, rng, most=partitioning.per_device), notes=tuple(notes)
    )


def name_columns(file: bytes, card: ModelCard, source: str, reading: DataConfig | None) -> ModelCard:
    """Return a model's card with the columns of a source's first table, or with the classes of its directories.

    Raises:
        ConfigError: as `sources.name_classes`.
    """
    named = sources.name_classes(file, card, paths_of(source).values())
    return dataset.name_columns(named, first_source(source, reading))


def paths_of(source: str | Path) -> dict[str, Path]:
    """Return the data of each device in a source by its name, or else the source itself."""
    path = Path(source)
    return files(path) if is_per_device(path) else {path.stem: path}


def first_source(source: str | Path, reading: DataConfig | None = None) -> DataConfig:
    """Return where to read the examples of a source's first device, or of its only file."""
    return replace(reading or DataConfig(), path=next(iter(paths_of(source).values())))


def require(source: str) -> None:
    """Check that a source exists, before a model is built for it.

    Raises:
        ConfigError: the source does not exist.
    """
    if source != "digits" and not Path(source).exists():
        raise ConfigError(f"{source}: no such file or directory")


def is_per_device(path: Path) -> bool:
    """Return whether a path is a directory for `files`, and not a single source such as images by class."""
    if not path.is_dir() or store.is_store(path) or is_export(path):
        return False
    return bool(_device_sources(path)) or not any(map(media.is_media, chain(path.glob("*"), path.glob("*/*"))))


def _device_sources(directory: Path) -> list[Path]:
    """Return the data files in a directory, or else its example stores and directories of media."""
    paths = [path for path in sorted(directory.iterdir()) if path.stem != _VALIDATION_FILE]
    return [path for path in paths if path.suffix.lower() in _ENDINGS] or [
        path for path in paths if not path.name.startswith(".") and _is_source(path)
    ]


def _is_source(directory: Path) -> bool:
    return store.is_store(directory) or is_export(directory) or any(map(media.is_media, directory.glob("[!.]*/*")))


def files(directory: Path) -> dict[str, Path]:
    """Return the files or subdirectories of a directory that has one for each device, by the devices' names.

    Raises:
        ConfigError: the directory has no such file, or two files give the same device name.
    """
    found: dict[str, Path] = {}
    for path in _device_sources(directory):
        name = re.sub(r"[^a-z0-9_-]+", "-", path.stem.lower()).strip("-")[: limits.MAX_ID]
        # Other members, and the directories next to the devices' directories, use these names.
        if not name or name in _TAKEN or name.startswith("g-"):
            name = f"device-{name}"[: limits.MAX_ID]
        if name in found:
            raise ConfigError(f"{path} and {found[name]} both map to the device name {name!r}. Rename one of them")
        found[name] = path
    if not found:
        raise ConfigError(
            f"{directory} has no data for devices. Add one file ({', '.join(_ENDINGS)}) per device, or one "
            "subdirectory per device with a directory for each class (docs/how-to/data.md)"
        )
    return found


def _directory(
    directory: Path, rng: np.random.Generator | None, card: ModelCard | None, reading: DataConfig, notes: list[str]
) -> Partition:
    """Return one file for each device; the validation set is a separate file, or a fifth that ``rng`` draws, if any."""
    candidates = [directory / f"{_VALIDATION_FILE}{ending}" for ending in (*_ENDINGS, "")]
    extra = [path for path in candidates if path.exists()][:1]
    whole = _read([*files(directory).values(), *extra], card, reading, notes)
    if extra:
        *devices, validation = whole
        return Partition(directory.name, tuple(devices), validation, "one file per device")
    if rng is None:
        return Partition(directory.name, tuple(whole), whole[0].take(np.arange(0)), "one file per device")
    held_out = []
    kept = []
    for part in whole:
        is_held = rng.permutation(len(part)) < int(len(part) * _VALIDATION)
        held_out.append(part.take(np.flatnonzero(is_held)))
        kept.append(part.take(np.flatnonzero(~is_held)))
    if not any(map(len, held_out)):
        raise ConfigError(
            f"{directory} has too few examples. Each device needs at least {round(1 / _VALIDATION)} examples"
        )
    if len({_target_form(part) for part in whole}) > 1:
        raise ConfigError(
            f"{directory}: the files differ in their targets or sample weights, so they cannot share a validation set. "
            f"Give all files the same arrays, or add {_VALIDATION_FILE}.npz"
        )
    weights = [part.w for part in held_out if part.w is not None]
    x = np.concatenate([part.x for part in held_out])
    y = np.concatenate([part.y for part in held_out])
    validation = Examples(x, y, np.concatenate(weights) if weights else None)
    return Partition(directory.name, tuple(kept), validation, "one file per device")


def _target_form(examples: Examples) -> tuple[object, ...]:
    """Return a value that is equal for examples whose targets and sample weights can be concatenated."""
    if examples.w is None:
        return (examples.y.shape[1:],)
    return examples.y.shape[1:], examples.w.dtype, examples.w.shape[1:]


def _read(paths: Sequence[Path], card: ModelCard | None, reading: DataConfig, notes: list[str]) -> list[Examples]:
    """Read all files before raising, so that one error lists all problems; add remarks on them to ``notes``."""
    found: list[Examples] = []
    wrong: list[str] = []
    for path in paths:
        try:
            data = dataset.load(replace(reading, path=path), card)
        except ConfigError as error:
            wrong.append(str(error))
        else:
            found.append(Examples(data.x, data.y, data.weights()))
            notes += (f"{path}: {note}" for note in data.notes)
    if not wrong:
        return found
    if len(paths) == 1:
        raise ConfigError(wrong[0])
    more = [f"and {len(wrong) - _MAX_NAMED} more"] if len(wrong) > _MAX_NAMED else []
    lines = "".join(f"\n- {line}" for line in (*wrong[:_MAX_NAMED], *more))
    raise ConfigError(f"{len(wrong)} of {len(paths)} files cannot be used. Fix or remove them:{lines}")


def _known(path: Path, partitioning: PartitionConfig, rng: np.random.Generator) -> Partition | None:
    """Read an archive in the form of ``mnist.npz`` or ``hmp.npz``; return None for any other file."""
    try:
        with np.load(path, allow_pickle=False) as arrays:
            names = set(arrays.files)
            if {"x_train", "y_train", "x_test", "y_test"} <= names:
                training = Examples(arrays["x_train"], arrays["y_train"].astype(np.int32))
                validation = Examples(arrays["x_test"], arrays["y_test"].astype(np.int32))
                # A random fifth of the test set gives nearly the same score in a fifth of the time.
                validation = validation.take(np.sort(rng.permutation(len(validation))[:2000]))
                most = partitioning.per_device or _MNIST_PER_DEVICE
                return _partition(path.stem, training, validation, partitioning, rng, most=most)
            if {"samples", "lengths", "activity", "volunteer"} <= names:
                return volunteers({name: arrays[name] for name in names}, partitioning, rng)
    except (OSError, ValueError, EOFError, zipfile.BadZipFile) as error:
        raise ConfigError(f"{path}: {error}. Recreate the file") from error
    return None


def digits() -> Examples:
    """Return scikit-learn's 1797 handwritten digits of 8 x 8 pixels, scaled to 0..1.

    Raises:
        ConfigError: scikit-learn is not installed.
    """
    found = importlib.util.find_spec("sklearn")
    if found is None or not found.submodule_search_locations:
        raise ConfigError(f"the digits dataset requires scikit-learn: {extras.how_to_install('demo')}")
    path = Path(found.submodule_search_locations[0]) / "datasets" / "data" / "digits.csv.gz"
    if path.exists():
        # Reading the file takes a hundredth of the time of importing scikit-learn.
        with gzip.open(path, "rt") as file:
            table = np.loadtxt(file, delimiter=",", dtype=np.float32)
        x, y = table[:, :-1], table[:, -1]
    else:
        from sklearn.datasets import load_digits

        x, y = load_digits(return_X_y=True)
    return Examples((np.asarray(x, np.float32) / 16).reshape(-1, 8, 8, 1), np.asarray(y).astype(np.int32))


def _partition(
    source: str,
    training: Examples,
    validation: Examples,
    partitioning: PartitionConfig,
    rng: np.random.Generator,
    *,
    most: int,
) -> Partition:
    match partitioning.scheme:
        case "dirichlet":
            parts = schemes.dirichlet(
                training.kinds, partitioning.devices, rng, alpha=partitioning.alpha, minimum=MINIMUM
            )
            how = f"partitioned non-IID by Dirichlet({partitioning.alpha:g})"
        case "shards":
            parts = schemes.shards(training.kinds, partitioning.devices, rng, minimum=MINIMUM)
            how = "two label shards per device"
        case "iid":
            parts = schemes.iid(training.kinds, partitioning.devices, rng, minimum=MINIMUM)
            how = "partitioned IID"
        case _:
            raise ConfigError(f"unknown partitioning scheme {partitioning.scheme!r}: use dirichlet, shards or iid")
    if most:
        parts = schemes.limit(parts, max(most, MINIMUM), rng)
    return Partition(source, tuple(training.take(part) for part in parts), validation, how)


def volunteers(arrays: dict[str, NDArray[Any]], partitioning: PartitionConfig, rng: np.random.Generator) -> Partition:
    """Assign one volunteer to each device. A fifth of each one's recordings is held out, whole, for validation.

    Args:
        arrays: HMP's ``samples`` (n, 3) end to end; ``lengths``, ``activity`` and ``volunteer`` of each recording; and
            the names of the ``volunteers``.
        partitioning: the partitioning settings. With 0 devices, every volunteer with enough examples is used.
        rng: chooses the recordings for validation.

    Raises:
        ConfigError: there are not enough volunteers or recordings.
    """
    ends = np.cumsum(arrays["lengths"])
    starts = ends - arrays["lengths"]
    names = [str(name) for name in arrays.get("volunteers", np.arange(int(arrays["volunteer"].max()) + 1))]
    training: dict[int, list[tuple[NDArray[np.float32], int]]] = {number: [] for number in range(len(names))}
    held: list[tuple[NDArray[np.float32], int]] = []
    for recording in rng.permutation(len(starts)):
        samples = arrays["samples"][starts[recording] : ends[recording]]
        windows = _windows(samples)
        if not len(windows):
            continue
        entry = (windows, int(arrays["activity"][recording]))
        if rng.random() < _VALIDATION:
            held.append(entry)
        else:
            training[int(arrays["volunteer"][recording])].append(entry)
    parts = {number: _join(entries) for number, entries in training.items() if entries}
    usable = sorted((number for number in parts if len(parts[number]) >= MINIMUM), key=lambda n: -len(parts[n]))
    if not (usable and held):
        raise ConfigError(f"there are too few recordings ({len(starts)}) for training and validation")
    if partitioning.devices > len(usable):
        raise ConfigError(
            f"{partitioning.devices} devices were requested, but the number of volunteers with enough recordings is "
            f"only {len(usable)}. Set --devices to at most {len(usable)}"
        )
    chosen = sorted(usable[: partitioning.devices or None])
    devices = tuple(parts[number] for number in chosen)
    if partitioning.per_device:
        most = max(partitioning.per_device, MINIMUM)
        devices = tuple(part.take(np.sort(rng.permutation(len(part))[:most])) for part in devices)
    return Partition(
        "wrist", devices, _join(held), "one volunteer per device", tuple(names[number] for number in chosen)
    )


def _windows(samples: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Cut samples into half-overlapping windows of `WINDOW` samples, in g; shape (n, WINDOW, 3)."""
    # The sensor's 6-bit codes represent -1.5 g to 1.5 g.
    g = (-1.5 + 3.0 * samples.astype(np.float32) / 63.0).astype(np.float32)
    # Imported late, because `Fleet` needs this module, and the coordinator's image has no device package.
    from fleetfed.device.serving.windows import Windows

    return Windows(WINDOW, _STRIDE).push(g)


def _join(entries: list[tuple[NDArray[np.float32], int]]) -> Examples:
    x = np.concatenate([windows for windows, _ in entries])
    y = np.concatenate([np.full(len(windows), label, np.int32) for windows, label in entries])
    return Examples(x, y)
