"""List a directory of pictures or recordings, and find the split of each."""

from __future__ import annotations

import itertools
import os
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Final

from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.splitting.split_names import Split, split_directories, split_named, splits_among
from fleetfed.shared.data.text.lines import number_lines, read_blocks

IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm")
AUDIO_SUFFIXES: Final = (".wav", ".flac", ".ogg")
TABLE_SUFFIXES: Final = (".csv", ".tsv")
PICTURE_DIRECTORIES: Final = frozenset({"images", "image", "imgs", "jpegimages"})
LABEL_DIRECTORIES: Final = frozenset(
    {"labels", "annotations", "annotation", "annots", "xml", "xmls", "masks", "mask", "segmentationclass"}
)
"""Exports keep pictures and their labels in directories with these names, and pair them by the rest of the path."""

_Parts = tuple[str, ...]


def is_media(path: Path) -> bool:
    """Return whether a file's name is that of an image or an audio file."""
    return path.suffix.lower() in IMAGE_SUFFIXES + AUDIO_SUFFIXES


def is_picture(path: Path) -> bool:
    """Return whether a file's name is that of an image."""
    return path.suffix.lower() in IMAGE_SUFFIXES


def is_metadata(path: Path) -> bool:
    """Return whether a file is one that exports have beside their data, so that no note needs to name it."""
    is_text = path.name.upper().startswith(("README", "LICENSE", "LABELMAP."))
    lists_split = path.suffix == ".txt" and (split_named(path.stem) or "ImageSets" in path.parts)
    return is_text or bool(lists_split) or path.suffix in (".data", ".cache")


def has_media(directory: Path) -> bool:
    """Return whether a path is a directory with a picture or a recording, at any depth."""
    with suppress(OSError):
        return any(is_media(path) for path, _, _ in listing.files(directory))
    return False


def pairing_key(path: Path) -> tuple[str, ...]:
    """Return what a picture and its label file have in common."""
    roles = PICTURE_DIRECTORIES | LABEL_DIRECTORIES
    return *(part for part in path.parts[:-1] if part.lower() not in roles), path.stem


def is_export(directory: Path, is_described: Callable[[Path], bool]) -> bool:
    """Return whether a directory has a description, or its splits have. A parent of devices or classes has neither."""
    if is_described(directory):
        return True
    names = [path.name for path in subdirectories(directory) if is_described(path)]
    return bool(splits_among(names)) or (bool(names) and all(name.isalpha() and split_named(name) for name in names))


def has_exports(directory: Path, is_described: Callable[[Path], bool]) -> bool:
    """Return whether a directory is an export, or contains some."""
    return any(is_export(path, is_described) for path in (directory, *subdirectories(directory)))


def may_be_sorted(directory: Path) -> bool:
    """Return whether a directory's files may be sorted into classes or devices."""
    paths = subdirectories(directory)
    splits = [path for path in paths if split_named(path.name)]
    return sum(map(has_media, set(paths) - set(splits))) > 1 or any(map(may_be_sorted, splits))


def subdirectories(directory: Path) -> list[Path]:
    """Like `listing.peek`, without files."""
    # Unlike the methods of `Path`, the `os.path` functions do not raise if access to the directory is denied.
    return list(filter(os.path.isdir, listing.peek(directory)))


def _normal_parts(path: Path | str) -> tuple[str, ...]:
    """Return a path in one spelling. Archives from macOS decompose accented letters."""
    return PurePosixPath(unicodedata.normalize("NFC", os.path.normpath(str(path).replace("\\", "/")))).parts


class _Index:
    """Finds the files in a directory whose path does not contradict a listed one.

    Either the listed path is an end of the file's, or the file's is an end of the listed one. The latter comparison
    leaves out what exports add and rename: directories such as ``images``, and splits if ``has_splits`` is set.
    """

    def __init__(self, paths: Iterable[Path], directory: Path, *, has_splits: bool) -> None:
        self._has_splits = has_splits
        self._by_end: dict[_Parts, list[Path]] = defaultdict(list)
        self._by_plain_path: dict[_Parts, list[Path]] = defaultdict(list)
        for path in paths:
            *parents, name = _normal_parts(path)[len(directory.parts) :]
            stem = os.path.splitext(name)[0]
            for end in _ends(parents):
                self._by_end[*end, stem].append(path)
            self._by_plain_path[*self._plain(parents), stem].append(path)

    def ending_with(self, parents: Sequence[str], stem: str) -> list[Path]:
        return self._by_end.get((*parents, stem), [])

    def within(self, parents: Sequence[str], stem: str) -> list[Path]:
        return [path for end in _ends(self._plain(parents)) for path in self._by_plain_path.get((*end, stem), ())]

    def _plain(self, names: Sequence[str]) -> list[str]:
        names = [name for name in names if name.lower() not in PICTURE_DIRECTORIES]
        return [name for name in names if not (self._has_splits and split_named(name))]


def _ends(names: Sequence[str]) -> list[Sequence[str]]:
    return [names[start:] for start in range(len(names) + 1)]


class Folder:
    """The files of a directory. All paths are relative to it.

    Attributes:
        directory, encoding: as given.
        media, others: the pictures and recordings, and all other files. Both are sorted oldest first.
        splits: the subdirectories that are splits.

    Raises:
        OSError: the directory or a list of a split's files cannot be read.
    """

    def __init__(self, directory: Path, encoding: str) -> None:
        self.directory = directory
        self.encoding = encoding
        files = sorted(listing.files(directory), key=lambda entry: entry[2])
        self.media = [entry for entry in files if is_media(entry[0])]
        self.others = [entry for entry in files if not is_media(entry[0])]
        self.splits = split_directories(path.parent for path, _, _ in self.media)
        self._declared: dict[Path, Split] = {}
        self._indexes: dict[Path, _Index] = {}
        self._found: dict[tuple[str, Path], list[Path]] = {}
        for path, _, _ in self.others:
            if path.suffix.lower() == ".txt" and (split := split_named(path.stem)) and path.stem not in self._stems:
                self.declare(self.listed_in(path), split)

    @cached_property
    def label_media(self) -> set[Path]:
        """The media in a directory of labels that lies beside pictures. Elsewhere, ``mask/`` may be a class."""
        parents = {path.parent for path, _, _ in self.media}
        directories = {directory for parent in parents for directory in (parent, *parent.parents)}
        with_pictures = parents | {each.parent for each in directories if each.name.lower() in PICTURE_DIRECTORIES}
        roots = {
            each for each in directories if each.name.lower() in LABEL_DIRECTORIES and each.parent in with_pictures
        }
        return {path for path, _, _ in self.media if not roots.isdisjoint(path.parents)} if roots else set()

    def declare(self, paths: Iterable[Path], split: Split) -> None:
        """Put files into a split, whatever their directory is called. A file in several splits trains if one does."""
        for path in paths:
            if self._declared.get(path) is not Split.TRAINING:
                self._declared[path] = split

    def split_directory(self, path: Path) -> Path | None:
        """Return the innermost of `splits` that holds a file."""
        return next(filter(self.splits.__contains__, path.parents), None) if self.splits else None

    def split_of(self, path: Path) -> Split | None:
        """Return a file's split, if it has one."""
        directory = self.split_directory(path)
        return self._declared.get(path) or (None if directory is None else self.splits[directory])

    def is_held_out(self, path: Path) -> bool:
        """Return whether a file is in a split that does not train."""
        return self.split_of(path) not in (None, Split.TRAINING)

    def listed_in(self, path: Path) -> list[Path]:
        """Return the media that a text file names, one on each line."""
        with closing(read_blocks(self.directory / path, self.encoding)) as blocks:
            lines = itertools.islice(number_lines(blocks), 2 * len(self.media))
            return [file for _, line in lines for file in self._closest(line.strip(), path.parent)]

    def at(self, name: str, base: Path) -> Path | None:
        """Return the file at a path that is relative to the directory ``base``, if there is one."""
        return self._by_path.get(_normal_parts(os.path.join(base, name.replace("\\", "/"))))

    def locate(self, name: str, base: Path) -> Path | None:
        """Return the only file that a description in the directory ``base`` can mean by a name or a path."""
        files = self._closest(name, base)
        return files[0] if len(files) == 1 else None

    def _closest(self, name: str, base: Path) -> list[Path]:
        """Return the files whose path shares the longest end with a name, which is often from another machine."""
        if file := self.at(name, base):
            return [file]
        if (name, base) not in self._found:
            self._found[name, base] = self._search(name, base)
        return self._found[name, base]

    def _search(self, name: str, base: Path) -> list[Path]:
        *parents, last = _normal_parts(name) or ("",)
        stem, suffix = os.path.splitext(last)
        candidates = self._candidates(parents, last, base)
        candidates = candidates or [path for path in self._candidates(parents, stem, base) if path.suffix == suffix]
        # A missing picture must not lend its labels to a namesake in another split.
        if named := set(filter(None, map(split_named, (*base.parts, *parents)))):
            directories = {path: self.split_directory(path) for path in candidates}
            candidates = [path for path, each in directories.items() if each is None or self.splits[each] in named]

        def closeness(path: Path) -> tuple[int, bool, bool]:
            are_equal = map(str.__eq__, reversed(parents), reversed(path.parent.parts))
            return sum(itertools.takewhile(bool, are_equal)), path not in self.label_media, path.is_relative_to(base)

        best = max(map(closeness, candidates), default=None)
        return [path for path in candidates if closeness(path) == best]

    def _candidates(self, parents: Sequence[str], stem: str, base: Path) -> list[Path]:
        """Return the files that a listed path may mean. One that is listed among pictures is relative to them."""
        own = self._index(base if base in self._by_directory else Path())
        found = (
            *own.ending_with(parents, stem),
            *own.within(parents, stem),
            *self._index(Path()).within(parents, stem),
        )
        return list(dict.fromkeys(found))

    def _index(self, directory: Path) -> _Index:
        if directory not in self._indexes:
            paths = self._by_directory[directory] if directory.parts else self._by_path.values()
            self._indexes[directory] = _Index(paths, directory, has_splits=bool(self.splits))
        return self._indexes[directory]

    @cached_property
    def _by_path(self) -> dict[_Parts, Path]:
        return {_normal_parts(path): path for path, _, _ in self.media}

    @cached_property
    def _by_directory(self) -> dict[Path, list[Path]]:
        """The media at any depth of each subdirectory, without those that are labels."""
        paths = defaultdict(list)
        for path, _, _ in self.media:
            for directory in () if path in self.label_media else path.parents[:-1]:
                paths[directory].append(path)
        return dict(paths)

    @cached_property
    def _stems(self) -> set[str]:
        return {unicodedata.normalize("NFC", path.stem) for path, _, _ in self.media}
