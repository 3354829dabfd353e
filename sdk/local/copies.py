"""Keep the copies of the user's data, on which a local fleet trains, up to date with their source."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.additions import Additions, count_new
from fleetfed.sdk.data.device_files import device_files, is_per_device, validation_file
from fleetfed.sdk.local.layout import COORDINATOR_ID, FleetDirectory, write_json
from fleetfed.shared import config
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset, can_hold_out
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.names import first_names
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.codec import SPARSE

DEVICE_FILE_NAME: Final = "data.npz"
VALIDATION_FILE_NAME: Final = "validation.npz"
MAX_NOTES_SHOWN: Final = 5
"""Show only the first few notes, because the files of a fleet tend to produce the same ones."""
_RECORD_FILE_NAME: Final = "data.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class _CopyReading:
    """The settings of `DataConfig` that ``quickstart`` takes as options."""

    label: str | tuple[str, ...]
    ignore: tuple[str, ...]
    encoding: str
    decimal: str
    zones: tuple[str, ...]
    processing: str = field(default="", metadata=SPARSE)


@dataclass(frozen=True, slots=True, kw_only=True)
class _CopyRecord:
    """What a fleet's copies were made from.

    Attributes:
        path: the user's data.
        reading: how to read it.
        copies: the SHA-256 of each copy, by member. A copy that somebody has changed is never replaced.
    """

    path: Path
    reading: _CopyReading
    copies: dict[str, str]


def remember(directory: FleetDirectory, path: Path, reading: DataConfig, devices: Sequence[str]) -> None:
    """Record the source of the copies that these devices and the coordinator have now."""
    settings = _CopyReading(**{each.name: getattr(reading, each.name) for each in fields(_CopyReading)})
    copies = _hashes(directory, [*devices, COORDINATOR_ID])
    _write_record(directory, _CopyRecord(path=path.absolute(), reading=settings, copies=copies))


def update(directory: FleetDirectory, card: ModelCard) -> list[str]:
    """Copy what has changed in the source of a stopped fleet's data. Return the lines for the user."""
    file = directory.path / _RECORD_FILE_NAME
    if not file.exists():
        return [f"The devices train on the copies in their {DEVICE_FILE_NAME}, which this fleet does not update"]
    try:
        record = config.build(_CopyRecord, json.loads(file.read_bytes()), where=str(file))
        return list(_update(directory, card, record))
    except (ConfigError, OSError, ValueError) as error:
        return [f"Warning: the devices train on their earlier copies of the data, whose source {file} names: {error}"]


def _update(directory: FleetDirectory, card: ModelCard, record: _CopyRecord) -> Iterator[str]:
    datasets.check_exists(str(record.path))
    hashes = _hashes(directory, list(record.copies))
    intact = [name for name, digest in record.copies.items() if hashes.get(name) == digest]
    earlier = {name: datasets.read_whole(_copy(directory, name), card, DataConfig(), []) for name in intact}
    devices = [name for name in record.copies if name != COORDINATOR_ID]
    notes: list[str] = []
    reading = DataConfig(**asdict(record.reading))
    sources, validation = _read_sources(record.path, reading, devices, card, notes)
    sources = {names: examples for names, examples in sources.items() if earlier.keys() >= set(names)}
    updated: dict[str, Examples] = {}
    if validation is not None or COORDINATOR_ID not in record.copies:
        updated = {names[0]: examples for names, examples in sources.items() if len(names) == 1}
        if validation is not None and COORDINATOR_ID in earlier:
            updated[COORDINATOR_ID] = validation
    elif COORDINATOR_ID in earlier:
        additions = Additions(earlier[COORDINATOR_ID], np.random.default_rng(reading.seed))
        for names, examples in sources.items():
            updated |= zip(names, additions.divide(examples, [earlier[name] for name in names]), strict=True)
        updated[COORDINATOR_ID] = additions.validation(has_all_sources=len(updated) == len(devices))
    _check_sizes(updated, record.path)
    for name, examples in updated.items():
        temporary = _copy(directory, name).with_stem("new")
        examples.save(temporary)
        temporary.replace(_copy(directory, name))
    _write_record(directory, replace(record, copies=record.copies | _hashes(directory, list(updated))))
    yield from (f"Warning: {note}" for note in notes[:MAX_NOTES_SHOWN])
    if updated:
        new_count = count_new(list(updated.values()), [earlier[name] for name in updated])
        yield f"{record.path}: {new_count} examples are new or have another label"
    if kept := [name for name in devices if name not in updated]:
        yield f"These devices keep their copies, because a copy or its source was changed or moved: {first_names(kept)}"


def _read_sources(
    source: Path, reading: DataConfig, devices: Sequence[str], card: ModelCard, notes: list[str]
) -> tuple[dict[tuple[str, ...], Examples], Examples | None]:
    """Return the examples of each source by the devices that share it, and the user's own validation set, if any."""
    if not is_per_device(source):
        return {tuple(devices): datasets.read_whole(source, card, reading, notes)}, None
    paths = device_files(source)
    if others := [name for name in paths if name not in devices]:
        notes.append(f"{source} has data for {first_names(others)}, but the fleet was created without them")
    names = [name for name in paths if name in devices]
    validation = validation_file(source)
    files = filter(None, [*(paths[name] for name in names), validation])
    parts = datasets.in_one_unit([datasets.read_whole(path, card, reading, notes) for path in files], card)
    return {(name,): part for name, part in zip(names, parts, strict=False)}, parts[-1] if validation else None


def _check_sizes(parts: Mapping[str, Examples], path: Path) -> None:
    for name, part in parts.items():
        if not (len(part) and (name == COORDINATOR_ID or can_hold_out(Dataset(part.x, part.y, places=part.places)))):
            raise ConfigError(f"{path} has too few examples left for {name}. Add some, or create a new fleet")


def _copy(directory: FleetDirectory, member: str) -> Path:
    return directory.role(member) / (VALIDATION_FILE_NAME if member == COORDINATOR_ID else DEVICE_FILE_NAME)


def _hashes(directory: FleetDirectory, members: Sequence[str]) -> dict[str, str]:
    hashes = {}
    for member in members:
        if _copy(directory, member).exists():
            with _copy(directory, member).open("rb") as file:
                hashes[member] = hashlib.file_digest(file, "sha256").hexdigest()
    return hashes


def _write_record(directory: FleetDirectory, record: _CopyRecord) -> None:
    write_json(directory.path / _RECORD_FILE_NAME, asdict(record) | {"path": str(record.path)})
