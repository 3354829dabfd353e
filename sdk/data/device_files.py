"""Find the data of each device in a directory. The table of formats says what is data."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from fleetfed.shared.data.formats import listing, registry
from fleetfed.shared.data.formats.folders.boxes.class_lists import may_have_names
from fleetfed.shared.data.formats.folders.classes import ClassDirectories, check_no_split, has_splits_without_classes
from fleetfed.shared.data.formats.folders.folder import is_media, is_metadata, subdirectories
from fleetfed.shared.data.formats.folders.labeling import Labeling
from fleetfed.shared.data.formats.folders.reader import FolderFormat
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.splitting.split_names import is_held_out_name, splits_among
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire import limits

VALIDATION_STEM: Final = "validation"
_RESERVED_DEVICE_NAMES: Final = frozenset({"broker", "coordinator", "keys", "logs", "operator", "watcher"})
_TEXT_SUFFIXES: Final = (".txt", ".log", ".dat")
_PROJECT_SUFFIXES: Final = (".tflite", ".lite", ".card", ".keras", ".h5", ".toml", ".py", ".ipynb", ".md")
"""People keep such files beside their data, and nobody expects them to be a device."""


def is_per_device(path: Path) -> bool:
    """Return whether a path is a directory for `device_files`, and not a single source such as images by class."""
    if not path.is_dir() or registry.is_single_source(path):
        return False
    if _device_sources(path):
        return True
    return not (_has_media(path) or _has_classes(path) or any(map(_is_class, listing.peek(path))))


def device_files(directory: Path) -> dict[str, Path]:
    """Return each device's file or subdirectory in a directory, by device name.

    Raises:
        ConfigError: the directory has no such file, they are splits, or two give the same device name.
    """
    paths_by_device: dict[str, Path] = {}
    for path in _device_sources(directory):
        name = re.sub(r"[^a-z0-9_-]+", "-", _stem(path).lower()).strip("-")[: limits.MAX_ID_CHARACTERS]
        # Avoid the names of other members, and of other directories in a local fleet's directory.
        if not name or name in _RESERVED_DEVICE_NAMES or name.startswith("g-"):
            name = f"device-{name}"[: limits.MAX_ID_CHARACTERS]
        if name in paths_by_device:
            raise ConfigError(
                f"{path} and {paths_by_device[name]} both map to the device name {name!r}. Rename one of them"
            )
        paths_by_device[name] = path
    if not paths_by_device:
        suffixes = ", ".join(suffix for suffix in registry.SUFFIXES if suffix not in registry.GENERIC_SUFFIXES)
        raise ConfigError(
            f"{directory} has no data for devices. Add one file ({suffixes}) per device, or one "
            "subdirectory per device with a directory for each class (docs/how-to/data.md)"
        )
    if splits := sorted(splits_among(paths_by_device)):
        raise ConfigError(
            f"{directory}: {first_names(splits)} are splits, not devices. Pass only the training data. If they are "
            "devices, rename them"
        )
    for name, path in paths_by_device.items():
        if is_held_out_name(name):
            raise ConfigError(
                f"{path} is a split, not a device. To validate on it, rename it to "
                f"{VALIDATION_STEM + path.name.removeprefix(_stem(path))}. If it is a device, give it another name"
            )
    check_no_split(directory, "devices, rename them")
    return paths_by_device


def validation_file(directory: Path) -> Path | None:
    """Return the validation set that lies among the files of the devices, if there is one."""
    candidates = [path for path in listing.peek(directory) if _stem(path) == VALIDATION_STEM]
    order = (*registry.SUFFIXES, "")
    usable = [path for path in candidates if registry.data_suffix(path) or path.name == VALIDATION_STEM]
    return min(
        usable, key=lambda path: (not _is_surely_data(path), order.index(registry.data_suffix(path))), default=None
    )


def note_left_out(directory: Path) -> list[str]:
    """Return a note that names the entries of a directory for `device_files` that may be data, but are not used."""
    used = {*_device_sources(directory), validation_file(directory)}
    names = [path.name for path in listing.children(directory) if path not in used and _may_be_data(path)]
    note = f"{directory}: no device is made of {', '.join(map(repr, names))}. See the formats in docs/how-to/data.md"
    if texts := [name for name in names if registry.data_suffix(Path(name)) in _TEXT_SUFFIXES]:
        note += f". If a file such as {texts[0]!r} is a device's table, rename it to end in .csv"
    return [note] if names else []


def _device_sources(directory: Path) -> list[Path]:
    """Return the data files in a directory, or else its example stores and directories of media.

    Beside at least as many directories of media, data files are taken for lists or metadata, which devices ignore.
    A file such as ``a.txt`` may be anything, so it is a device only if there is no other.
    """
    paths = [path for path in listing.children(directory) if _stem(path) != VALIDATION_STEM]
    data_files = list(filter(_is_surely_data, paths))
    media_directories = sum(_has_media(path) or _has_classes(path) for path in paths)
    if len(data_files) > media_directories:
        return data_files
    sources = [path for path in paths if path.is_dir() and (_has_export(path) or _has_classes(path))]
    if any(map(_is_class, sources)):
        return []
    if sources or media_directories or any(map(is_media, paths)):
        return sources
    return [path for path in paths if registry.data_suffix(path) and _may_be_data(path)]


def _has_export(directory: Path) -> bool:
    """Return whether a directory is a single source, or has only an export, as an unpacked archive does."""
    if registry.is_single_source(directory):
        return True
    paths = subdirectories(directory)
    return len(paths) == 1 and bool(_labelings(paths[0])) and not _is_class(paths[0])


def _labelings(directory: Path) -> list[type[Labeling]]:
    """Return the formats in which a directory is one export."""
    return [each.labeling for each in registry.FORMATS if isinstance(each, FolderFormat) and each.is_export(directory)]


def _is_class(directory: Path) -> bool:
    """Return whether a directory has splits, but no labels other than its own name."""
    return _labelings(directory) == [ClassDirectories] and has_splits_without_classes(directory)


def _stem(path: Path) -> str:
    return Path(path.stem).stem if path.suffix.lower() == ".gz" else path.stem


def _is_surely_data(path: Path) -> bool:
    return registry.data_suffix(path) not in ("", *registry.GENERIC_SUFFIXES)


def _may_be_data(path: Path) -> bool:
    is_other = is_metadata(path) or may_have_names(path) or path.suffix.lower() in _PROJECT_SUFFIXES
    return not is_other and path.name != "__pycache__"


def _has_classes(directory: Path) -> bool:
    return any(map(_has_media, listing.peek(directory)))


def _has_media(directory: Path) -> bool:
    return any(map(is_media, listing.peek(directory)))
