"""Find a source's format, read it and collect its examples. Also detect changes of a source."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from fleetfed.shared.data.collect import Batches, collect
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import example_store, listing, registry
from fleetfed.shared.data.formats.errors import data_errors
from fleetfed.shared.data.formats.folders.boxes.class_lists import files_above
from fleetfed.shared.data.formats.folders.boxes.data_yaml import files_beside
from fleetfed.shared.data.formats.folders.reader import FolderFormat, sample_rate
from fleetfed.shared.data.formats.python import functions
from fleetfed.shared.data.formats.python.values import as_examples
from fleetfed.shared.data.formats.registry import NamesColumns
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.names import distinct_names, first_names
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.chance import embedding_advice
from fleetfed.shared.model.untrained import is_untrained


def read(config: DataConfig, targets: Targets, arrays: object = None) -> tuple[Examples, Intake]:
    """Return the processed examples of a source or of ``arrays``, and the `Intake` that counted the skipped ones.

    Raises:
        DataError: The examples are missing, corrupt or ambiguous.
        ConfigError: A setting is wrong.
    """
    intake = Intake(config, "the arrays" if arrays is not None else config.function or str(config.path))
    batches = _read_batches(intake, targets, arrays)
    if config.processing:
        # The memory limit applies to what the function makes of examples that are in memory already.
        examples = batches if isinstance(batches, Examples) else collect(batches, intake, targets)
        if intake.unusable:
            intake.check_unusable(examples.count(intake.where), final=True)
        batches = functions.process(config, examples, targets)
        intake.where = f"{intake.where} after {config.processing}"
        intake.owns_arrays = False
    return collect(batches, intake, targets), intake


def _read_batches(intake: Intake, targets: Targets, arrays: object) -> Batches:
    config = intake.config
    if arrays is not None:
        return as_examples(arrays, config, targets, intake.where)
    if config.function:
        return functions.read(intake, targets)
    if config.path is None:
        raise ConfigError("no data source is configured; set `path` to a file or `function` to module:name")
    intake.owns_arrays = True
    with data_errors(config.path):
        return collect(registry.find(config.path, config, targets).read(intake, config.path, targets), intake, targets)


def read_columns(config: DataConfig, targets: Targets) -> tuple[str, ...]:
    """Return the names of a table's input columns; empty if the source is not a readable table."""
    if config.path is not None and config.path.is_file():
        with suppress(DataError), data_errors(config.path):
            if isinstance(reader := registry.find(config.path, config, targets), NamesColumns):
                return reader.read_columns(config, config.path, targets)
    return ()


def with_sample_rate(card: ModelCard, config: DataConfig) -> ModelCard:
    """Give an untrained model without a sample rate that of a directory's recordings. An earlier card is kept."""
    is_open = len(card.inputs) == 1 and not (
        card.inputs[0].sample_rate or card.has_fixed_inputs or card.counts_as_trained
    )
    if is_open and card.has_strict_inputs and config.path is not None:
        # Whoever reads the examples reports the error.
        with suppress(OSError):
            if rate := sample_rate(config.path, config.encoding):
                return replace(card, inputs=(replace(card.inputs[0], sample_rate=config.sample_rate or rate),))
    return card


def name_classes(
    file: bytes, card: ModelCard, paths: Iterable[Path | None], reading: DataConfig | None = None
) -> ModelCard:
    """Name an untrained classifier's classes after those of its directories, in alphabetical order as Keras does.

    The card is unchanged if it has names, or if the subdirectories are numbered or do not match the number of classes.

    Raises:
        DataError: the head is trained, so its classes have an order already, but the card does not name them.
    """
    if card.task is not Task.CLASSIFICATION or card.class_names:
        return card
    found: set[str] = set()
    config = reading or DataConfig()
    for path in filter(None, paths):
        # Whoever reads the examples reports the error.
        with suppress(OSError, ConfigError):
            if path.is_dir() and isinstance(reader := registry.find(path, config, Targets(card)), FolderFormat):
                found |= reader.class_names(config, path)
    names = sorted(distinct_names(sorted(found, key=str.swapcase)))
    if not names or any(name.isdecimal() or len(name) > 100 for name in names):
        return card
    if not is_untrained(file, card):
        problem = (
            f"model {card.name} is trained, but does not name its classes, so their order is not known. The data has "
            f"{first_names(names)}. Pass the model's label file with --label-file (`label_file` in "
            f"fleetfed.build), or name the directories 0 to {card.classes - 1}"
        )
        raise DataError(DataProblem.UNFIT, ". ".join(filter(None, [problem, embedding_advice(card)])))
    return card.with_class_names(names) if len(names) == card.classes else card


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each example or media file, without holding the examples in memory.

    Raises:
        ValueError: The examples are missing or corrupt.
    """
    try:
        with data_errors(path):
            return registry.find(path, config, Targets()).read_fingerprints(config, path)
    except DataError as error:
        raise ValueError(str(error)) from error


def stamp(config: DataConfig) -> tuple[object, ...]:
    """Return a value that changes when the examples or their labels change, or become readable."""
    if config.readings is not None:
        return _stamp(config.readings), _stamp(Path(f"{config.readings}-wal"))
    return tuple(_stamp(path) for path in (config.path, config.labels) if path)


def _stamp(path: Path) -> object:
    try:
        if example_store.is_store(path):
            return example_store.stamp(path)
        if path.is_dir():
            total = 0
            for entry in listing.files(path):
                is_readable = os.access(path / entry[0], os.R_OK)
                total += hash((entry, is_readable))
            return total, *map(_stamp, files_above(path) + files_beside(path))
        status = path.stat()
    except (OSError, DataError) as error:
        return str(error)
    return status.st_mtime_ns, status.st_size, status.st_ino, os.access(path, os.R_OK)
