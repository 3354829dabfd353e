"""Labels that give each pixel a class: ``images/NAME.jpg`` with ``masks/NAME.png``, or with ``NAME_mask.png``."""

from __future__ import annotations

import itertools
import math
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.frames import Size
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders.folder import (
    LABEL_DIRECTORIES,
    PICTURE_DIRECTORIES,
    Folder,
    has_media,
    is_picture,
    pairing_key,
    subdirectories,
)
from fleetfed.shared.data.formats.folders.labeling import Decoder, Label, Labeling, note_files
from fleetfed.shared.data.formats.folders.pictures import Pictures, read_stored, upright_size
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array

_MASK_ENDING_PATTERN: Final = re.compile(r"[_-](mask|label|gt|seg)$", re.IGNORECASE)
_WHITE: Final = 255
_MAX_NOISE: Final = 32
"""JPEG changes black and white by up to this much."""
_MAX_PROPORTION_DIFFERENCE: Final = 0.05


def _key(path: Path) -> tuple[str, ...]:
    *directories, stem = pairing_key(path)
    return *directories, _MASK_ENDING_PATTERN.sub("", stem)


def _is_mask(path: Path) -> bool:
    return bool(_MASK_ENDING_PATTERN.search(path.stem)) or not LABEL_DIRECTORIES.isdisjoint(map(str.lower, path.parts))


class Masks(Labeling):
    """A mask's gray values or palette indices are class numbers. For two classes, it may be black and white."""

    def __init__(self, folder: Folder, config: DataConfig, targets: Targets) -> None:
        super().__init__(folder, config, targets)
        pictures = [entry for entry in folder.media if is_picture(entry[0])]
        self.media = [entry for entry in pictures if not _is_mask(entry[0])]
        self._masks = defaultdict(list)
        for entry in pictures:
            if _is_mask(entry[0]):
                self._masks[_key(entry[0])].append(entry)
        self.labeled = [entry for entry in self.media if pairing_key(entry[0]) in self._masks]
        self.labeled.sort(key=lambda entry: max(time for _, _, time in self.record(entry)))

    @staticmethod
    def is_described(directory: Path) -> bool:
        """Return whether a directory has pictures and masks, in two subdirectories or side by side."""
        paths = {path.name.lower(): path for path in subdirectories(directory)}
        if PICTURE_DIRECTORIES & paths.keys() and any(
            has_media(paths[name]) for name in LABEL_DIRECTORIES & paths.keys()
        ):
            return True
        stems = {path.stem for path in listing.peek(directory) if is_picture(path)}
        paired = [stem for stem in stems if (bare := _MASK_ENDING_PATTERN.sub("", stem)) != stem and bare in stems]
        return 4 * len(paired) > len(stems)

    def check(self) -> None:
        """Reject a directory without pairs, and a model without a target for each pixel."""
        directory, card = self.folder.directory, self.targets.card
        if not self.labeled:
            problem = f"{directory} has no picture with a mask of the same name"
            raise DataError(DataProblem.MISSING, f"{problem}. Name them like images/NAME.jpg and masks/NAME.png")
        if card and math.prod(card.output.target_shape or ()) < 2:
            problem = f"{directory} has masks, but model {card.name} takes one label for a whole picture"
            raise DataError(DataProblem.UNFIT, f"{problem}. Move the pictures into a subdirectory for each class")

    def record(self, entry: Entry) -> tuple[Entry, ...]:
        """Return a picture and its mask, so that a corrected mask makes a new example."""
        return entry, *self._masks[pairing_key(entry[0])]

    def read(self, entry: Entry, decoder: Decoder) -> Label:
        """Return the class of each of the model's output pixels. The mask is fitted like its picture."""
        from PIL import Image

        assert isinstance(decoder, Pictures)
        picture, path, *others = (self.folder.directory / file for file, _, _ in self.record(entry))
        if others:
            raise ConfigError(f"{picture} has the masks {path} and {others[0]}. Remove one")
        classes = self._read_classes(path)
        width, height = upright_size(picture)
        if abs(classes.shape[1] * height / (classes.shape[0] * width) - 1) > _MAX_PROPORTION_DIFFERENCE:
            raise ConfigError(f"{path} has other proportions than {picture}. Save both with the same size")
        output = self.targets.card.output if self.targets.card else None
        shape = (output.target_shape if output else None) or decoder.size[::-1]
        padding = (output.ignore_class if output else None) or 0
        image = Image.fromarray(classes.astype(np.int32))
        size = _mask_size(shape, decoder.size)
        fitted = np.asarray(decoder.frame(picture).resize(image, size, Image.Resampling.NEAREST, padding))
        dtype = np.promote_types(classes.dtype, np.min_scalar_type(padding))
        return Label(fitted.astype(dtype).reshape(shape if fitted.size == math.prod(shape) else fitted.shape))

    def _read_classes(self, path: Path) -> Array:
        image = read_stored(path)
        values = np.atleast_3d(np.asarray(image))
        if (values[..., 1:3] != values[..., :1]).any() and image.mode != "LA":
            problem = f"{path} has colors, and it is not known which class each means"
            raise DataError(DataProblem.UNFIT, f"{problem}. Save the class numbers as gray values or palette indices")
        if image.mode in ("RGBA", "LA") and np.ptp(values[..., -1]) and not np.ptp(values[..., 0]):
            problem = f"{path} has its shapes only in its transparency"
            raise DataError(DataProblem.UNFIT, f"{problem}. Save the class numbers as gray values or palette indices")
        classes: Array = values[..., 0].astype(np.uint8) if image.mode == "1" else values[..., 0]
        output = self.targets.card.output if self.targets.card else None
        may_be_white = image.mode != "P" and not (output and (output.classes > 2 or output.ignore_class == _WHITE))
        # Black and white get shades between them from resizing and from JPEG. Beside only 0 and 1, white is no class.
        if may_be_white and _WHITE // 2 < classes.max() <= _WHITE and np.unique(classes)[-2:].tolist() != [1, _WHITE]:
            if (gray := _gray_of_an_area(classes)) is None:
                return (classes > _WHITE // 2).astype(np.uint8)
            if output:
                problem = f"{path} has an area of the gray value {gray} besides black and white"
                raise DataError(DataProblem.UNFIT, f"{problem}. Save the model's two classes as 0 and 1, or 0 and 255")
        return classes

    def notes(self) -> Iterator[str]:
        """Yield notes on the files without a partner."""
        keys = {pairing_key(path) for path, _, _ in self.media}
        unlabeled = [path for path, _, _ in self.media if pairing_key(path) not in self._masks]
        yield from note_files("skipped {} pictures without a mask", unlabeled)
        orphans = [masks[0][0] for key, masks in self._masks.items() if key not in keys]
        yield from note_files("ignored {} masks without a picture", orphans)


def _gray_of_an_area(mask: Array) -> int | None:
    """Return a shade between black and white that a pixel shares with all its neighbors. Edges have no such pixels."""
    rows, columns = np.nonzero((mask > _MAX_NOISE) & (mask < mask.max() - _MAX_NOISE))
    padded = np.pad(mask, 1, mode="edge")
    for down, right in itertools.product(range(3), repeat=2):
        is_equal = padded[rows + down, columns + right] == mask[rows, columns]
        rows, columns = rows[is_equal], columns[is_equal]
    return int(mask[rows[0], columns[0]]) if len(rows) else None


def _mask_size(shape: tuple[int, ...], picture: Size) -> Size:
    """Return the width and height of a target. A flat one has the size of the model's input."""
    sides = [side for side in shape if side > 1]
    return (sides[1], sides[0]) if len(sides) > 1 else picture
