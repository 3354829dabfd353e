"""Read a directory of pictures or recordings, whose labels a `Labeling` supplies."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data import class_shares
from fleetfed.shared.data.collect import collect
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.cache import Cache, key_of
from fleetfed.shared.data.formats.folders import sound
from fleetfed.shared.data.formats.folders.copies import Copies
from fleetfed.shared.data.formats.folders.folder import Folder, is_export, is_picture
from fleetfed.shared.data.formats.folders.labeling import Decoder, Label, Labeling
from fleetfed.shared.data.formats.folders.pictures import Pictures
from fleetfed.shared.data.formats.folders.sound import Sound
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.formats.named_arrays import usable_batches
from fleetfed.shared.data.intake import Intake, most_frequent
from fleetfed.shared.data.splitting import places
from fleetfed.shared.data.splitting.fingerprints import Fingerprints, of_records
from fleetfed.shared.data.splitting.split_names import Split
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system import progress

_RECENT_FILES_TO_SAMPLE_FROM: Final = 1000
_SAMPLED_HEADER_COUNT: Final = 31
"""This many headers of recent files are read to find the most frequent sample rate, bit depth and shape."""


@dataclass(frozen=True, slots=True)
class FolderFormat:
    """The format of the directories with one kind of labels."""

    labeling: type[Labeling]
    SUFFIXES: tuple[str, ...] = ()

    def matches(self, path: Path, config: DataConfig, targets: Targets) -> bool:
        """Return whether a path is such a directory."""
        return path.is_dir() and self.labeling.matches(path, config, targets)

    def is_export(self, directory: Path) -> bool:
        """Return whether a directory is a single export in this format."""
        return is_export(directory, self.labeling.is_described)

    def read(self, intake: Intake, path: Path, targets: Targets) -> Examples:
        """Read the newest files of each class and side, and return their examples oldest first.

        Raises:
            ConfigError: There are no such files, too many are unusable, or the library is not installed.
            OSError: A directory cannot be read.
        """
        return _Reader(self._open(path, intake.config, targets), intake).read()

    def read_fingerprints(self, config: DataConfig, path: Path) -> Fingerprints:
        """Return a fingerprint of each labeled file, or of each file if there are no labels. None is decoded."""
        labeling = self._open(path, config, Targets())
        is_labeled = labeling.has_labels()
        entries = labeling.labeled if is_labeled else labeling.media
        unused = Copies(entries, labeling.folder, labeling.class_name).unused
        return of_records(labeling.record(entry) if is_labeled else entry for entry in entries if entry not in unused)

    def class_names(self, config: DataConfig, path: Path) -> set[str]:
        """Return the classes of the files that each have one. Raise as `Labeling.check`."""
        labeling = self._open(path, config, Targets())
        labeling.check()
        return set(filter(None, map(labeling.class_name, labeling.labeled)))

    def _open(self, path: Path, config: DataConfig, targets: Targets) -> Labeling:
        return self.labeling(Folder(path, config.encoding), config, targets)


def sample_rate(directory: Path, encoding: str) -> int:
    """Return the rate that most recordings have; 0 for a directory of other files. Raise as `Folder`."""
    sample = _sample(directory, Folder(directory, encoding).media)
    return 0 if _are_pictures(sample) else sound.usual_rate(sample)


class _Reader:
    """One load of a directory's media files."""

    def __init__(self, labeling: Labeling, intake: Intake) -> None:
        self._labeling = labeling
        self._folder = folder = labeling.folder
        self._targets = targets = labeling.targets
        self._intake = intake
        self._is_labeled = targets.needed or (targets.card is None and labeling.has_labels())
        if self._is_labeled:
            labeling.check()
        entries = labeling.labeled if self._is_labeled else labeling.media
        if not entries:
            message = f"{folder.directory} is a directory without images, audio files or an example store"
            raise DataError(DataProblem.MISSING, f"{message}. Add examples to it, or set data.path to a file")
        copies = Copies(entries, folder, labeling.class_name)
        copies.move_to_training()
        self._groups, unused = copies.groups, copies.unused
        self._entries = [entry for entry in entries if entry not in unused]
        self._group_sizes = Counter(map(self._groups.get, self._entries))
        intake.notes += copies.notes
        self._held_out = {entry for entry in self._entries if folder.is_held_out(entry[0])}
        has_training_split = any(folder.split_of(path) is Split.TRAINING for path, _, _ in labeling.media)
        if len(self._held_out) == len(self._entries) and not has_training_split:
            self._held_out.clear()
            intake.notes.append("the export's splits are not used, because none of them is for training")
        self._cache = Cache(intake.config.cache, "model" if targets.card else "statistics")
        sample = _sample(folder.directory, self._entries)
        self._decoder = (Pictures if _are_pictures(sample) else Sound)(intake.config, targets, sample)
        self._quotas: dict[Hashable, int] | None = None

    def read(self) -> Examples:
        """Return the examples, oldest first."""
        intake, targets = self._intake, self._targets
        newest_first = collect(usable_batches(self._newest_first(), intake, targets), intake, targets)
        examples = newest_first.take(slice(None, None, -1))
        if self._is_labeled or self._labeling.labeled is self._labeling.media:
            intake.notes += self._labeling.notes()
        self._check_training_side(examples)
        assert examples.origins is not None
        if isinstance(self._decoder, Pictures):
            return examples
        clips = places.of_clips(examples.x, examples.labels, examples.origins)
        if clips is not None and examples.places is not None:
            clips["held_out"] = examples.places["held_out"]
        return examples if clips is None else replace(examples, places=clips)

    def _check_training_side(self, examples: Examples) -> None:
        """Reject an export of which only held-out examples are usable, because they would train."""
        if not self._held_out or examples.places is None:
            return
        trains = ~examples.places["held_out"]
        labels = examples.labels
        if self._targets.card and labels is not None and labels.dtype.kind == "U":
            known = [name for name in np.unique(labels).tolist() if name.isdecimal() or self._targets.knows(name)]
            # If no class is known, fitting the labels gives the better message.
            if known:
                trains &= np.isin(labels, known)
        if not trains.any():
            problem = f"{self._folder.directory} has no usable example in its training split"
            causes = "".join(f": {note}" for note in itertools.islice(self._intake.describe(len(examples)), 1))
            raise DataError(DataProblem.UNFIT, f"{problem}{causes}. Add some, with labels of the model's classes")

    def _newest_first(self) -> Iterator[Examples]:
        """Yield the examples that fit in memory, and count the files that cannot be used."""
        intake = self._intake
        example_count = file_count = padded_count = 0
        for entry in reversed(self._entries):
            try:
                label, key = self._label(entry)
                if self._quotas and not self._quotas.get(key):
                    continue
                for part in self._parts(entry):
                    x = self._within_quota(part["x"][::-1], label, key)
                    if not len(x):
                        break
                    example_count += len(x)
                    if part.get("padded"):
                        padded_count += 1
                    yield self._batch(entry, x, label)
                file_count += 1
            except (ConfigError, OSError) as error:
                # Assume that the unreadable file has the average number of clips.
                clip_count = max(example_count // max(file_count, 1), 1)
                cause = error if isinstance(error, ConfigError) else DataError(DataProblem.MISSING, str(error))
                intake.skip(cause, clip_count)
        self._cache.delete_unused()
        if padded_count:
            intake.notes.append(
                f"{padded_count} of {file_count} recordings are too short, and were padded with silence"
            )
        if isinstance(self._decoder, Sound):
            intake.notes += self._decoder.notes

    def _label(self, entry: Entry) -> tuple[Label | None, Hashable]:
        """Return a file's label, and its class and side. Each class keeps its share of the memory on each side."""
        label = self._labeling.read(entry, self._decoder) if self._is_labeled else None
        classes = class_shares.classes_of(label.target[None], self._targets) if label else None
        return label, (None if classes is None else classes.tolist()[0], entry in self._held_out)

    def _parts(self, entry: Entry) -> Iterator[dict[str, Array]]:
        path = self._folder.directory / entry[0]
        for number in itertools.count():
            decode = partial(_decode, self._decoder, path, number)
            if path.suffix.lower() == ".wav":
                # A WAV file is smaller than its cached copy, and as fast to read.
                part = decode()
            else:
                part = self._cache.get(entry, (self._decoder.form, number), decode)
            if "error" in part:
                raise ConfigError(f"{path} cannot be decoded: {part['error']}. Replace or remove the file")
            yield part
            if not part.get("more"):
                return

    def _within_quota(self, x: Array, label: Label | None, key: Hashable) -> Array:
        """Return as many of a file's examples as its class may still keep."""
        if self._quotas is None:
            self._quotas = self._divide_memory(x[0].nbytes + (label.target.nbytes if label else 0))
        if self._quotas:
            x = x[: self._quotas.get(key, 0)]
            self._quotas[key] = self._quotas.get(key, 0) - len(x)
        return x

    def _divide_memory(self, example_bytes: int) -> dict[Hashable, int]:
        """Return the number of examples that each class may keep; nothing if all fit in memory."""
        counts = []
        for path, _, _ in self._entries:
            progress.advance()
            counts.append(self._decoder.count(self._folder.directory / path))
        surplus = self._intake.surplus(sum(counts), example_bytes)
        if not surplus:
            return {}
        available = Counter[Hashable]()
        unknown_class_count = self._targets.unknown_class_count
        for entry, count in zip(reversed(self._entries), reversed(counts), strict=True):
            with suppress(ConfigError, OSError):
                available[self._label(entry)[1]] += count
        # These labels are read again, and must count only once.
        self._targets.unknown_class_count = unknown_class_count
        return class_shares.quotas(available, sum(counts) - surplus, {})

    def _batch(self, entry: Entry, x: Array, label: Label | None) -> Examples:
        config = self._intake.config
        if label and label.unlabeled_area is not None and isinstance(self._decoder, Pictures):
            x = self._decoder.cover(x, label.unlabeled_area)
        arrays = {config.x: x}
        if label:
            arrays[config.y] = np.full((len(x), *label.target.shape), label.target)
        origins = of_records([self._labeling.record(entry) if label else entry])
        return Examples(arrays, None, origins=origins.repeat(len(x)), places=self._places(entry, len(x)))

    def _places(self, entry: Entry, count: int) -> Array | None:
        """Return the places of a file's examples; None in a directory without splits and copies."""
        if not (self._held_out or self._groups):
            return None
        group = self._groups.get(entry)
        label, stretch = of_records([self._labeling.class_name(entry), group])
        found = places.of_windows(np.zeros(count, np.int64), 1, label=label, stretch=stretch)
        found["cut"] = group is not None and self._group_sizes[group] > 1
        found["held_out"] = entry in self._held_out
        return found


def _sample(directory: Path, entries: list[Entry]) -> list[Path]:
    """Return some of the recent files. ``entries`` lists all files, oldest first."""
    recent = [path for path, _, _ in entries[-_RECENT_FILES_TO_SAMPLE_FROM:]]
    # Sample by the hash of the path, so that adding a file rarely changes the sample.
    recent.sort(key=key_of)
    return [directory / path for path in recent[:_SAMPLED_HEADER_COUNT]]


def _are_pictures(sample: list[Path]) -> bool:
    return most_frequent(map(is_picture, sample), default=True)


def _decode(decoder: Decoder, path: Path, number: int) -> dict[str, Array]:
    """Return a part of a file, or its ``error`` if the content is corrupt. Transient errors are raised."""
    # The libraries do not distinguish a file that cannot be opened from a corrupt one, so open it here first.
    path.open("rb").close()
    try:
        return decoder.decode(path, number)
    # Decoders raise errors of any type for a corrupt file.
    except Exception as error:
        if isinstance(error, ConfigError | MemoryError) or getattr(error, "errno", None):
            raise
        return {"error": np.array(str(error))}
