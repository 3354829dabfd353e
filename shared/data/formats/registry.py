"""The formats of ``data.path``. A new format is one module and one row of `FORMATS`."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Protocol, runtime_checkable

from fleetfed.shared.data.collect import Batches
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import array_files, csv_rows, example_store, json_lines, parquet, stored_examples
from fleetfed.shared.data.formats.errors import check_file
from fleetfed.shared.data.formats.folders.boxes.labels import Boxes
from fleetfed.shared.data.formats.folders.classes import ClassDirectories, ImpulseClasses
from fleetfed.shared.data.formats.folders.listed_targets import ListedTargets
from fleetfed.shared.data.formats.folders.masks import Masks
from fleetfed.shared.data.formats.folders.reader import FolderFormat
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.splitting.fingerprints import Fingerprints


class Format(Protocol):
    """A reader of one kind of source. Its functions may raise whatever `errors.data_errors` explains."""

    @property
    def SUFFIXES(self) -> tuple[str, ...]:  # noqa: N802 - a module's constant
        """The suffixes by which commands find such files in a directory. The content decides how one is read."""

    def matches(self, path: Path, config: DataConfig, targets: Targets) -> bool:
        """Return whether a path has this format."""

    def read(self, intake: Intake, path: Path, targets: Targets) -> Batches:
        """Return the examples for `collect`. Report an unusable one with `Intake.skip`."""

    def read_fingerprints(self, config: DataConfig, path: Path) -> Fingerprints:
        """Return a number for each example, without holding the examples in memory. A device counts new ones."""


@runtime_checkable
class NamesColumns(Protocol):
    """What a `Format` adds if its inputs may be named columns."""

    def read_columns(self, config: DataConfig, path: Path, targets: Targets) -> tuple[str, ...]:
        """Return the names of the input columns."""


FORMATS: Final[tuple[Format, ...]] = (
    stored_examples,
    FolderFormat(Boxes),
    FolderFormat(Masks),
    FolderFormat(ImpulseClasses),
    FolderFormat(ListedTargets),
    FolderFormat(ClassDirectories),
    parquet,
    array_files,
    json_lines,
    csv_rows,
)
"""The first format that matches a path reads it."""
SUFFIXES: Final = tuple(suffix for each in FORMATS for suffix in each.SUFFIXES)
GENERIC_SUFFIXES: Final = (".txt", ".log", ".dat", ".json", ".npy")
"""Of `SUFFIXES`, those that notes, settings and label files have too."""


def find(path: Path, config: DataConfig, targets: Targets) -> Format:
    """Return the format of a path. Raise `DataError` or `OSError` if it is missing, empty or a pipe."""
    if not path.is_dir():
        check_file(path)
    return next((each for each in FORMATS if each.matches(path, config, targets)), FORMATS[-1])


def data_suffix(path: Path) -> str:
    """Return the one of `SUFFIXES` with which a file's name ends, before any ``.gz``; otherwise an empty string."""
    suffix = Path(path.name.lower().removesuffix(".gz")).suffix
    return suffix if suffix in SUFFIXES else ""


def is_single_source(directory: Path) -> bool:
    """Return whether a directory is a store or one export, so that its subdirectories are not devices."""
    folders = (each for each in FORMATS if isinstance(each, FolderFormat))
    return example_store.is_store(directory) or any(each.is_export(directory) for each in folders)
