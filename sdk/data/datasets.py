"""Load the dataset of a demo: scikit-learn's digits, MNIST, wrist accelerometer data, or custom files."""

from __future__ import annotations

import gzip
import importlib.util
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.sdk.data import pieces, schemes
from fleetfed.sdk.data.device_files import VALIDATION_STEM, device_files, is_per_device, note_left_out, validation_file
from fleetfed.sdk.data.schemes import Indices
from fleetfed.shared.data import dataset, sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.fitting.inputs import from_raw
from fleetfed.shared.data.readings.examples import has_readings
from fleetfed.shared.data.splitting import places
from fleetfed.shared.data.splitting.holdout import HELD_OUT, TRAINING
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import extras

MIN_EXAMPLES_PER_DEVICE: Final = 16
"""Each device needs at least one batch."""
VALIDATION_FRACTION: Final = 0.2
_MNIST_EXAMPLES_PER_DEVICE: Final = 600
"""This matches FedKeeper, whose 100 clients shared 60,000 examples."""
_MAX_FILE_MIB: Final = 4096
"""The limit is high, because one file may hold the examples of all devices."""
_MAX_FILES_PER_ERROR: Final = 10
WINDOW_SAMPLES: Final = 128
"""One accelerometer window is 4 s at 32 Hz."""
_STRIDE_SAMPLES: Final = WINDOW_SAMPLES // 2


def strata(examples: Examples) -> NDArray[np.int32]:
    """Return the class of each example, or the decile of a numeric target."""
    if box_rows.are_boxes(examples.y):
        return box_rows.main_classes(examples.y)
    targets = [examples.y[name] for name in examples.y.dtype.names or ()] or [examples.y]
    targets = [np.unique(y, return_inverse=True)[1].reshape(y.shape) if y.dtype.kind in "OUSb" else y for y in targets]
    for y in targets:
        if y.ndim == 1 and y.dtype.kind in "iu":
            return y
    first = targets[0].reshape(len(examples), -1)[:, :1].ravel()
    ranks = np.argsort(np.argsort(first, kind="stable"), kind="stable")
    return (10 * ranks // max(len(ranks), 1)).astype(np.int32) if first.size else np.zeros(len(examples), np.int32)


@dataclass(frozen=True, slots=True, eq=False)
class Partition:
    """Examples distributed over devices.

    Attributes:
        source: description of the examples.
        devices: one part per device.
        validation: the coordinator's validation set, which may be empty. No device has these examples.
        method: description of the partitioning.
        owners: the name of the person behind each device's examples; empty if the dataset does not record that.
        notes: notes for the user on skipped or suspicious data.
        path: the user's own data; None for a built-in dataset.
    """

    source: str
    devices: tuple[Examples, ...]
    validation: Examples
    method: str
    owners: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    path: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionConfig:
    """Settings for distributing examples over devices.

    Attributes:
        devices: number of devices.
        scheme: ``dirichlet``, ``shards`` or ``iid``. It is ignored if the dataset is already divided by person.
        alpha: concentration of the Dirichlet distribution.
        seed: seed of all randomness.
        per_device: maximum number of examples per device; 0 for the source's own limit.
        pooling: whether a validation set may be pooled from the files of the devices.
    """

    devices: int
    scheme: str = "dirichlet"
    alpha: float = 0.5
    seed: int = 0
    per_device: int = 0
    pooling: bool = True


def load(
    source: str, partitioning: PartitionConfig, card: ModelCard | None = None, data_config: DataConfig | None = None
) -> Partition:
    """Read a source and distribute its examples over devices.

    Args:
        source: ``digits``, or a path. A file is an ``.npz`` laid out like ``mnist.npz`` or ``hmp.npz``, or has any
            format that devices read (docs/how-to/data.md). A directory may hold one source per device; see
            `device_files`.
        partitioning: the partitioning settings.
        card: card of the model, which the examples must fit.
        data_config: how to read custom files, such as the name of a table's label column. Its path is ignored.

    Raises:
        ConfigError: the source is missing, does not fit the model, or is too small for this many devices.
    """
    rng = np.random.default_rng(partitioning.seed)
    path = Path(source)
    data_config = data_config or DataConfig()
    notes: list[str] = []
    if is_per_device(path):
        notes += note_left_out(path)
        # Do not pool a validation set if it would lack per-device statistics, or overlap the training windows.
        is_sensor_log = has_readings(first_source(source, data_config), card)
        may_pool = partitioning.pooling and not is_sensor_log and not (card and card.scales_on_device)
        partition = _load_directory(path, rng if may_pool else None, card, data_config, notes)
        return replace(partition, notes=tuple(notes), path=path)
    builtin_partition = (
        None if source == "digits" or not zipfile.is_zipfile(path) else _load_builtin_archive(path, partitioning, rng)
    )
    if builtin_partition is not None:
        return builtin_partition
    examples = digits() if source == "digits" else read_whole(path, card, data_config, notes)
    if examples.places is None:
        order = rng.permutation(len(examples))
        validation_size = int(len(order) * VALIDATION_FRACTION)
        training = examples.take(order[validation_size:])
        validation = examples.take(order[:validation_size])
    else:
        training, validation = _split_off_validation(examples, rng)
    try:
        partition = _partition(path.stem, training, validation, partitioning, rng, max_examples=partitioning.per_device)
    except ConfigError as error:
        raise _with_notes(str(error), notes) from error
    return replace(partition, notes=tuple(notes), path=None if source == "digits" else path)


def _with_notes(problem: str, notes: Sequence[str]) -> ConfigError:
    """Return the error for too few examples. Skipped ones may be the cause, and nothing else would report them."""
    return ConfigError("\n- ".join([problem, *notes[:_MAX_FILES_PER_ERROR]]))


def read_whole(path: Path, card: ModelCard | None, data_config: DataConfig, notes: list[str]) -> Examples:
    """Read one source, and add any remarks to ``notes``. Raise `ConfigError` if it is missing or does not fit."""
    data = dataset.load(replace(data_config, path=path, max_mib=_MAX_FILE_MIB), card)
    notes += (f"{path}: {note}" for note in data.notes)
    return Examples.of(data.x, data.y, data.weights(), data.places)


def complete_card(file: bytes, card: ModelCard, source: str, data_config: DataConfig | None) -> ModelCard:
    """Add to a card the class names of a source's directories, and its first device's column names or sample rate.

    Raises:
        ConfigError: as `sources.name_classes` and `dataset.complete_inputs`.
    """
    named_card = sources.name_classes(file, card, paths_of(source).values(), data_config)
    return dataset.complete_inputs(named_card, first_source(source, data_config))


def paths_of(source: str | Path) -> dict[str, Path]:
    """Return the path of each device's data by device name. A single source gives one entry, named after its file."""
    path = Path(source)
    return device_files(path) if is_per_device(path) else {path.stem: path}


def first_source(source: str | Path, data_config: DataConfig | None = None) -> DataConfig:
    """Return where to read the examples of a source's first device, or of its only file."""
    return replace(data_config or DataConfig(), path=next(iter(paths_of(source).values())))


def check_exists(source: str) -> None:
    """Check that a source exists, before a model is built for it.

    Raises:
        ConfigError: the source does not exist.
    """
    if source != "digits" and not Path(source).exists():
        raise ConfigError(f"{source}: no such file or directory")


def _load_directory(
    directory: Path, rng: np.random.Generator | None, card: ModelCard | None, data_config: DataConfig, notes: list[str]
) -> Partition:
    """Load one file per device. Without a validation file, hold out a fifth of each device's data if ``rng`` is set."""
    validation_files = list(filter(None, [validation_file(directory)]))
    parts = _read_files([*device_files(directory).values(), *validation_files], card, data_config, notes)
    if validation_files:
        *devices, validation = parts
        return Partition(directory.name, tuple(devices), validation, "one file per device")
    if rng is None:
        return Partition(directory.name, tuple(parts), parts[0].take(np.arange(0)), "one file per device")
    training_parts, held_out = zip(*(_split_off_validation(part, rng) for part in parts), strict=True)
    if not any(map(len, held_out)):
        minimum = round(1 / VALIDATION_FRACTION)
        raise _with_notes(f"{directory} has too few examples. Each device needs at least {minimum} examples", notes)
    if len({_target_form(part) for part in parts}) > 1:
        raise ConfigError(
            f"{directory}: the files differ in their targets or sample weights, so they cannot share a validation set. "
            f"Give all files the same arrays, or add {VALIDATION_STEM}.npz"
        )
    return Partition(directory.name, tuple(training_parts), pool(held_out), "one file per device")


def in_one_unit(parts: Sequence[Examples], card: ModelCard | None) -> list[Examples]:
    """Scale the bytes of some sources if others have the model's values, so that they can be joined."""

    def scaled(part: Examples) -> Examples:
        assert card is not None
        inputs = dict(part.inputs)
        for index, (name, x) in enumerate(part.inputs.items()):
            if x.dtype == np.uint8 and any(other.inputs[name].dtype != np.uint8 for other in parts):
                inputs[name] = from_raw(x, card.inputs[index], name)
        return replace(part, inputs=inputs)

    has_dtypes = len({tuple(x.dtype for x in part.inputs.values()) for part in parts}) > 1
    return list(map(scaled, parts) if card and card.inputs and has_dtypes else parts)


def pool(parts: Sequence[Examples]) -> Examples:
    """Join the examples of several sources into a validation set, which needs no places."""
    weights = [part.w for part in parts if part.w is not None]
    x = np.concatenate([part.x for part in parts])
    y = np.concatenate([part.y for part in parts])
    return Examples.of(x, y, np.concatenate(weights) if weights else None)


def _split_off_validation(examples: Examples, rng: np.random.Generator) -> tuple[Examples, Examples]:
    """Return the examples for devices, and about a fifth for validation. Placed ones are split as a device would."""
    count = int(len(examples) * VALIDATION_FRACTION)
    if examples.places is None or not (count or examples.places["held_out"].any()):
        sides = np.where(rng.permutation(len(examples)) < count, HELD_OUT, TRAINING)
    else:
        data = dataset.Dataset(examples.x, examples.y, places=examples.places)
        sides = dataset.draw_sides(data, VALIDATION_FRACTION, int(rng.integers(2**32)))
    return examples.take(np.flatnonzero(sides == TRAINING)), examples.take(np.flatnonzero(sides == HELD_OUT))


def _target_form(examples: Examples) -> tuple[object, ...]:
    """Return a value that is equal for examples whose targets and sample weights can be concatenated."""
    if examples.w is None:
        return (examples.y.shape[1:],)
    return examples.y.shape[1:], examples.w.dtype, examples.w.shape[1:]


def _read_files(
    paths: Sequence[Path], card: ModelCard | None, data_config: DataConfig, notes: list[str]
) -> list[Examples]:
    """Read all files before raising, so that one error lists all problems. Add any remarks to ``notes``."""
    parts: list[Examples] = []
    errors: list[str] = []
    for path in paths:
        try:
            parts.append(read_whole(path, card, data_config, notes))
        except ConfigError as error:
            errors.append(str(error))
    if not errors:
        return in_one_unit(parts, card)
    if len(paths) == 1:
        raise ConfigError(errors[0])
    more = [f"and {len(errors) - _MAX_FILES_PER_ERROR} more"] if len(errors) > _MAX_FILES_PER_ERROR else []
    lines = "".join(f"\n- {line}" for line in (*errors[:_MAX_FILES_PER_ERROR], *more))
    raise ConfigError(f"{len(errors)} of {len(paths)} files cannot be used. Fix or remove them:{lines}")


def _load_builtin_archive(path: Path, partitioning: PartitionConfig, rng: np.random.Generator) -> Partition | None:
    """Read an archive in the form of ``mnist.npz`` or ``hmp.npz``; return None for any other file."""
    try:
        with np.load(path, allow_pickle=False) as arrays:
            names = set(arrays.files)
            if {"x_train", "y_train", "x_test", "y_test"} <= names:
                training = Examples.of(arrays["x_train"], arrays["y_train"].astype(np.int32))
                validation = Examples.of(arrays["x_test"], arrays["y_test"].astype(np.int32))
                # A random fifth of the test set gives nearly the same score in a fifth of the time.
                validation = validation.take(np.sort(rng.permutation(len(validation))[:2000]))
                max_examples = partitioning.per_device or _MNIST_EXAMPLES_PER_DEVICE
                return _partition(path.stem, training, validation, partitioning, rng, max_examples=max_examples)
            if {"samples", "lengths", "activity", "volunteer"} <= names:
                return partition_by_volunteer({name: arrays[name] for name in names}, partitioning, rng)
    except (OSError, ValueError, EOFError, zipfile.BadZipFile) as error:
        raise ConfigError(f"{path}: {error}. Recreate the file") from error
    return None


def digits() -> Examples:
    """Return scikit-learn's 1797 handwritten digits of 8 x 8 pixels, scaled to 0..1.

    Raises:
        ConfigError: scikit-learn is not installed.
    """
    module_spec = importlib.util.find_spec("sklearn")
    if module_spec is None or not module_spec.submodule_search_locations:
        raise ConfigError(f"the digits dataset requires scikit-learn: {extras.how_to_install('demo')}")
    path = Path(module_spec.submodule_search_locations[0]) / "datasets" / "data" / "digits.csv.gz"
    if path.exists():
        # Reading the file takes a hundredth of the time of importing scikit-learn.
        with gzip.open(path, "rt") as file:
            table = np.loadtxt(file, delimiter=",", dtype=np.float32)
        x, y = table[:, :-1], table[:, -1]
    else:
        from sklearn.datasets import load_digits

        x, y = load_digits(return_X_y=True)
    return Examples.of((np.asarray(x, np.float32) / 16).reshape(-1, 8, 8, 1), np.asarray(y).astype(np.int32))


def _partition(
    source: str,
    training: Examples,
    validation: Examples,
    partitioning: PartitionConfig,
    rng: np.random.Generator,
    *,
    max_examples: int,
) -> Partition:
    scheme: Callable[..., list[Indices]]
    match partitioning.scheme:
        case "dirichlet":
            scheme = partial(schemes.dirichlet, alpha=partitioning.alpha)
            method = f"partitioned non-IID by Dirichlet({partitioning.alpha:g})"
        case "shards":
            scheme = schemes.shards
            method = "two label shards per device"
        case "iid":
            scheme = schemes.iid
            method = "partitioned IID"
        case _:
            raise ConfigError(f"unknown partitioning scheme {partitioning.scheme!r}: use dirichlet, shards or iid")
    parts = pieces.partition(
        scheme, strata(training), training.places, partitioning.devices, rng, minimum=MIN_EXAMPLES_PER_DEVICE
    )
    if max_examples:
        parts = schemes.limit(parts, max(max_examples, MIN_EXAMPLES_PER_DEVICE), rng)
    return Partition(source, tuple(training.take(part) for part in parts), validation, method)


def partition_by_volunteer(
    arrays: dict[str, NDArray[Any]], partitioning: PartitionConfig, rng: np.random.Generator
) -> Partition:
    """Assign one volunteer to each device. A fifth of the complete recordings is held out for validation.

    Args:
        arrays: the HMP dataset. ``samples`` (n, 3) holds all recordings end to end. ``lengths``, ``activity`` and
            ``volunteer`` have one entry per recording. The optional ``volunteers`` holds their names.
        partitioning: the partitioning settings. With 0 devices, every volunteer with enough examples is used.
        rng: chooses the recordings for validation.

    Raises:
        ConfigError: there are not enough volunteers or recordings.
    """
    ends = np.cumsum(arrays["lengths"])
    starts = ends - arrays["lengths"]
    names = [str(name) for name in arrays.get("volunteers", np.arange(int(arrays["volunteer"].max()) + 1))]
    training: dict[int, list[Examples]] = {number: [] for number in range(len(names))}
    held_out: list[Examples] = []
    for recording in rng.permutation(len(starts)):
        samples = arrays["samples"][starts[recording] : ends[recording]]
        windows = _windows(samples)
        if not len(windows):
            continue
        y = np.full(len(windows), arrays["activity"][recording], np.int32)
        last_samples = starts[recording] + WINDOW_SAMPLES - 1 + _STRIDE_SAMPLES * np.arange(len(windows))
        entry = Examples.of(
            windows, y, places=places.of_windows(last_samples, WINDOW_SAMPLES, label=y, stretch=recording)
        )
        if rng.random() < VALIDATION_FRACTION:
            held_out.append(entry)
        else:
            training[int(arrays["volunteer"][recording])].append(entry)
    parts = {number: _join(entries) for number, entries in training.items() if entries}
    usable = sorted(
        (number for number in parts if len(parts[number]) >= MIN_EXAMPLES_PER_DEVICE), key=lambda n: -len(parts[n])
    )
    if not (usable and held_out):
        raise ConfigError(f"there are too few recordings ({len(starts)}) for training and validation")
    if partitioning.devices > len(usable):
        raise ConfigError(
            f"{partitioning.devices} devices were requested, but the number of volunteers with enough recordings is "
            f"only {len(usable)}. Set --devices to at most {len(usable)}"
        )
    selected = sorted(usable[: partitioning.devices or None])
    devices = tuple(parts[number] for number in selected)
    if partitioning.per_device:
        max_examples = max(partitioning.per_device, MIN_EXAMPLES_PER_DEVICE)
        devices = tuple(part.take(np.sort(rng.permutation(len(part))[:max_examples])) for part in devices)
    return Partition(
        "wrist", devices, _join(held_out), "one volunteer per device", tuple(names[number] for number in selected)
    )


def _windows(samples: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Cut samples into half-overlapping windows, in units of g, with shape (n, WINDOW_SAMPLES, 3)."""
    # The sensor's 6-bit codes represent -1.5 g to 1.5 g.
    g = (-1.5 + 3.0 * samples.astype(np.float32) / 63.0).astype(np.float32)
    # Imported late, because `Fleet` needs this module, and the coordinator's image has no device package.
    from fleetfed.device.serving.windows import Windows

    return Windows(WINDOW_SAMPLES, _STRIDE_SAMPLES).push(g)


def _join(recordings: list[Examples]) -> Examples:
    x = np.concatenate([recording.x for recording in recordings])
    y = np.concatenate([recording.y for recording in recordings])
    cut_at = np.concatenate([recording.places for recording in recordings if recording.places is not None])
    return Examples.of(x, y, places=cut_at)
