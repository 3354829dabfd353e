"""Read a directory of images or audio files, with a subdirectory for each class."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data import class_shares
from fleetfed.shared.data.collect import collect
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.cache import Cache, key_of
from fleetfed.shared.data.formats.folders import sound
from fleetfed.shared.data.formats.folders.pictures import Pictures
from fleetfed.shared.data.formats.folders.sound import Sound
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.formats.named_arrays import usable_batches
from fleetfed.shared.data.intake import MAX_UNUSABLE_EXAMPLE_FRACTION, Intake, most_frequent
from fleetfed.shared.data.splitting import places
from fleetfed.shared.data.splitting.fingerprints import of_records
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system import progress

IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm")
AUDIO_SUFFIXES: Final = (".wav", ".flac", ".ogg")
_RECENT_FILES_TO_SAMPLE_FROM: Final = 1000
_SAMPLED_HEADER_COUNT: Final = 31
"""This many headers of recent files are read to find the most frequent sample rate, bit depth and shape."""

Labels = Callable[[Entry], tuple[Array, object]]
"""Returns a file's target, and the record from which the example's fingerprint is made."""


def is_media(path: Path) -> bool:
    """Return whether a file's name is that of an image or an audio file."""
    return path.suffix.lower() in IMAGE_SUFFIXES + AUDIO_SUFFIXES


def class_names(directory: Path) -> set[str]:
    """Return the names of the subdirectories that have images or audio files; raise as `listing.files`."""
    return {path.parts[0] for path, _, _ in listing.files(directory) if len(path.parts) > 1 and is_media(path)}


def sample_rate(directory: Path) -> int:
    """Return the rate that most recordings have; 0 for a directory of other files. Raise as `listing.files`."""
    entries = sorted((entry for entry in listing.files(directory) if is_media(entry[0])), key=lambda entry: entry[2])
    sample = _sample(directory, entries)
    return 0 if _are_pictures(sample) else sound.usual_rate(sample)


def read(intake: Intake, directory: Path, targets: Targets) -> Examples:
    """Read the newest files of each class, and return their examples oldest first.

    Raises:
        ConfigError: There are no such files, too many are unusable, or the library is not installed.
        OSError: A directory cannot be read.
    """
    all_entries = sorted(listing.files(directory), key=lambda entry: entry[2])
    entries = [entry for entry in all_entries if is_media(entry[0])]
    if not entries:
        message = f"{directory} is a directory without images, audio files or an example store"
        raise DataError(DataProblem.MISSING, f"{message}. Add examples to it, or set data.path to a file")
    other_files = [path for path, _, _ in all_entries if not is_media(path)]
    if other_files:
        intake.notes.append(f"ignored {len(other_files)} files that are not images or audio, such as {other_files[-1]}")
    return read_entries(intake, directory, entries, targets)


def read_entries(
    intake: Intake, directory: Path, entries: list[Entry], targets: Targets, labels: Labels | None = None
) -> Examples:
    """Like `read`, for these files, listed oldest first. ``labels`` supplies targets instead of subdirectory names."""
    reader = _Reader(directory, entries, intake, targets, labels)
    content = collect(usable_batches(reader.newest_first(), intake, targets), intake, targets).take(
        slice(None, None, -1)
    )
    if not reader.cuts_clips:
        return content
    assert content.origins is not None
    return replace(content, places=places.of_clips(content.x, content.labels, content.origins))


class _Reader:
    """One load of a directory's media files. ``entries`` lists them oldest first."""

    def __init__(
        self, directory: Path, entries: list[Entry], intake: Intake, targets: Targets, labels: Labels | None
    ) -> None:
        self._directory = directory
        self._entries = entries
        self._intake = intake
        self._labels = labels or self._class_of
        self._cache = Cache(intake.config.cache, "model" if targets.card else "statistics")
        self._targets = targets
        sample = _sample(directory, entries)
        self._decoder = (Pictures if _are_pictures(sample) else Sound)(intake.config, targets, sample)
        classes = [path.parts[0] for path, _, _ in entries if len(path.parts) > 1]
        most_have_labels = len(entries) - len(classes) <= MAX_UNUSABLE_EXAMPLE_FRACTION * len(entries)
        self._is_labeled = labels is not None or targets.needed or (targets.card is None and most_have_labels)
        longest_label = max(map(len, classes), default=1)
        self._label_dtype = f"U{longest_label}"
        self._quotas: dict[Hashable, int] | None = None

    @property
    def cuts_clips(self) -> bool:
        """Whether a file can give several examples."""
        return isinstance(self._decoder, Sound)

    def newest_first(self) -> Iterator[Examples]:
        """Yield the examples that fit in memory, and count the files that cannot be used."""
        intake = self._intake
        example_count = file_count = padded_count = 0
        for entry in reversed(self._entries):
            try:
                label, record = self._labels(entry)
                key = self._class_key(label)
                if self._quotas and not self._quotas.get(key):
                    continue
                for part in self._parts(entry):
                    x = self._within_quota(part["x"][::-1], label, key)
                    if not len(x):
                        break
                    example_count += len(x)
                    if part.get("padded"):
                        padded_count += 1
                    yield self._batch(x, label, record)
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

    def _class_of(self, entry: Entry) -> tuple[Array, object]:
        path = self._directory / entry[0]
        if self._is_labeled and path.parent == self._directory:
            raise ConfigError(f"{path} has no class. Move it into a subdirectory named after its class")
        return np.array(entry[0].parts[0], dtype=self._label_dtype), entry

    def _parts(self, entry: Entry) -> Iterator[dict[str, Array]]:
        path = self._directory / entry[0]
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

    def _class_key(self, label: Array) -> Hashable:
        classes = class_shares.classes_of(label[None], self._targets) if self._is_labeled else None
        return None if classes is None else classes.tolist()[0]

    def _within_quota(self, x: Array, label: Array, key: Hashable) -> Array:
        """Return as many of a file's examples as its class may still keep."""
        if self._quotas is None:
            self._quotas = self._divide_memory(x[0].nbytes + (label.nbytes if self._is_labeled else 0))
        if self._quotas:
            x = x[: self._quotas.get(key, 0)]
            self._quotas[key] = self._quotas.get(key, 0) - len(x)
        return x

    def _divide_memory(self, example_bytes: int) -> dict[Hashable, int]:
        """Return the number of examples that each class may keep; nothing if all fit in memory."""
        counts = []
        for path, _, _ in self._entries:
            progress.advance()
            counts.append(self._decoder.count(self._directory / path))
        surplus = self._intake.surplus(sum(counts), example_bytes)
        if not surplus:
            return {}
        available = Counter[Hashable]()
        unknown_class_count = self._targets.unknown_class_count
        for entry, count in zip(reversed(self._entries), reversed(counts), strict=True):
            with suppress(ConfigError, OSError):
                available[self._class_key(self._labels(entry)[0])] += count
        # These labels are read again, and must count only once.
        self._targets.unknown_class_count = unknown_class_count
        return class_shares.quotas(available, sum(counts) - surplus, {})

    def _batch(self, x: Array, label: Array, record: object) -> Examples:
        config = self._intake.config
        arrays = {config.x: x}
        if self._is_labeled:
            arrays[config.y] = np.full((len(x), *label.shape), label)
        return Examples(arrays, None, origins=of_records([record]).repeat(len(x)))


def _sample(directory: Path, entries: list[Entry]) -> list[Path]:
    """Return some of the recent files. ``entries`` lists all files, oldest first."""
    recent = [path for path, _, _ in entries[-_RECENT_FILES_TO_SAMPLE_FROM:]]
    # Sample by the hash of the path, so that adding a file rarely changes the sample.
    recent.sort(key=key_of)
    return [directory / path for path in recent[:_SAMPLED_HEADER_COUNT]]


def _are_pictures(sample: list[Path]) -> bool:
    return most_frequent((path.suffix.lower() in IMAGE_SUFFIXES for path in sample), default=True)


def _decode(decoder: Pictures | Sound, path: Path, number: int) -> dict[str, Array]:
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
