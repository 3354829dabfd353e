"""Read a directory of images or audio files, with a subdirectory for each class.

Pillow decodes images, and soundfile decodes audio. Both are optional, so they are imported at their first use.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data import functions
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.files import MIB, Content, size_error
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system import extras

IMAGES: Final = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm")
AUDIO: Final = (".wav", ".flac", ".ogg")
_DECODERS: Final = ("PNG", "JPEG", "BMP", "GIF", "TIFF", "WEBP", "PPM")
"""Pillow detects formats by content, and would run an external program for some others."""
_MODES: Final = {1: "L", 3: "RGB", 4: "RGBA"}
_PREVIEW: Final = 64
"""The largest height and width of images while there is no model, so that photos fit into memory."""

Shape = tuple[int, ...]


def is_media(path: Path) -> bool:
    """Return whether a file's name is that of an image or an audio file that is not hidden."""
    return path.suffix.lower() in IMAGES + AUDIO and not path.name.startswith(".")


def listing(directory: Path) -> Iterator[tuple[Path, int, int]]:
    """Yield the relative path, size and modification time of each file that is not hidden, in a fixed order.

    Raises:
        OSError: A directory cannot be read.
    """

    def fail(error: OSError) -> None:
        raise error

    for parent, directories, names in os.walk(directory, onerror=fail, followlinks=True):
        directories[:] = sorted(name for name in directories if not name.startswith("."))
        for path in sorted(Path(parent, name) for name in names if not name.startswith(".")):
            # An application may delete old files at any time.
            with suppress(FileNotFoundError):
                if path.is_file():
                    status = path.stat()
                    yield path.relative_to(directory), status.st_size, status.st_mtime_ns


def class_names(directory: Path) -> set[str]:
    """Return the names of the subdirectories that have images or audio files; raise as `listing`."""
    return {path.parts[0] for path, _, _ in listing(directory) if len(path.parts) > 1 and is_media(path)}


def read(config: DataConfig, directory: Path, targets: Targets) -> Content:
    """Read all files, oldest first. Those that cannot be decoded are skipped, with a note.

    Raises:
        ConfigError: There are no such files, they do not fit together, or the library is not installed.
        OSError: A directory cannot be read.
    """
    found = [path for path, _, _ in sorted(listing(directory), key=lambda entry: entry[2])]
    paths = list(filter(is_media, found))
    kinds = {path.suffix.lower() in IMAGES for path in paths}
    if not paths:
        message = f"{directory} is a directory without images, audio files or an example store"
        raise DataError(DataProblem.MISSING, f"{message}. Add examples to it, or set data.path to a file")
    if len(kinds) > 1:
        raise ConfigError(f"{directory} has both images and audio files. Keep only the kind that the model takes")
    unlabeled = [path for path in paths if len(path.parts) == 1]
    if unlabeled and targets.needed:
        raise ConfigError(f"{directory / unlabeled[0]} has no class. Move it into a subdirectory named after its class")
    labeled = targets.needed or (targets.card is None and not unlabeled)
    decoder = _Images(config, targets) if kinds == {True} else _Audio(config, targets)
    skipped = [f"{path} is not an image or audio file" for path in found if not is_media(path)]

    def batches() -> Iterator[dict[str, Array]]:
        decoded = False
        for path in paths:
            try:
                x = decoder.decode(directory / path)
            except decoder.errors as error:
                skipped.append(f"{path} cannot be decoded: {error}")
            else:
                decoded = True
                yield {config.x: x} | ({config.y: np.full(len(x), path.parts[0])} if labeled else {})
        if not decoded:
            raise ConfigError(f"{directory} has no usable file: {skipped[-1]}")

    content = functions.join(batches(), config, targets, str(directory))
    notes = [f"{len(skipped)} of {len(found)} files were skipped. For example, {skipped[-1]}"] if skipped else []
    if isinstance(decoder, _Audio) and decoder.padded:
        notes.append(f"{decoder.padded} of {len(paths)} recordings are too short, and were padded with silence")
    return content._replace(notes=tuple(notes))


def _wanted_shape(config: DataConfig, targets: Targets) -> Shape:
    """Return the configured shape of an example, or else the model's; nothing if the first file decides."""
    inputs = targets.card.inputs if targets.card and not config.processing else ()
    return config.shape or (inputs[0].shape if inputs else ())


class _Images:
    """Decodes images, and stretches them to one shape, as ``keras.utils.image_dataset_from_directory`` does."""

    def __init__(self, config: DataConfig, targets: Targets) -> None:
        extras.require("images", "PIL", purpose="a directory of images")
        from PIL import Image

        self.errors = OSError, ValueError, SyntaxError, Image.DecompressionBombError
        shape = _wanted_shape(config, targets)
        shape = (*shape, 1) if len(shape) == 2 else shape
        self._channels_first = len(shape) == 3 and shape[0] in _MODES and shape[2] not in _MODES
        shape = (*shape[1:], shape[0]) if self._channels_first else shape
        self._shape: Shape = shape if len(shape) == 3 and shape[2] in _MODES else ()
        if config.shape and not self._shape:
            raise ConfigError(f"data.shape is {list(config.shape)}. Images need [height, width, 1, 3 or 4 channels]")
        self._is_preview = targets.card is None and not config.processing and not config.shape
        self._is_deep: bool | None = None

    def decode(self, path: Path) -> Array:
        """Return a batch of one image: uint8, or float32 for gray images of more than eight bits."""
        from PIL import Image, ImageOps

        with Image.open(path, formats=_DECODERS) as opened:
            image = ImageOps.exif_transpose(opened)
        # Converting these to bytes would clip them at 255.
        is_deep = image.mode[0] in "IF"
        if self._is_deep not in (None, is_deep):
            raise ConfigError(f"{path} has a different bit depth than the other images. Convert them to one depth")
        self._is_deep = is_deep
        if not self._shape:
            size = (min(each, _PREVIEW) if self._is_preview else each for each in (image.height, image.width))
            self._shape = (*size, 1 if Image.getmodebase(image.mode) == "L" else 3)
        height, width, channels = self._shape
        # Without averaging, a preview has the same pixel statistics as the image.
        resample = Image.Resampling.NEAREST if self._is_preview else Image.Resampling.BILINEAR
        # Pillow warns if it drops a palette's transparency in one step.
        image = image.convert("RGBA") if image.mode == "P" else image
        image = image.convert("F" if is_deep else _MODES[channels]).resize((width, height), resample)
        pixels = np.broadcast_to(np.asarray(image).reshape(1, height, width, -1), (1, *self._shape))
        return np.moveaxis(pixels, -1, 1) if self._channels_first else pixels


class _Audio:
    """Decodes recordings, and cuts them into clips of one length."""

    def __init__(self, config: DataConfig, targets: Targets) -> None:
        extras.require("audio", "soundfile", purpose="a directory of audio files")
        import soundfile

        self.errors = OSError, ValueError, soundfile.SoundFileError
        self.padded = 0
        self._config, self._rate = config, config.sample_rate
        shape = _wanted_shape(config, targets)
        shape = (*shape, 1) if len(shape) == 1 else shape
        self._channels_first = len(shape) == 2 and shape[0] < shape[1]
        self._shape: Shape = () if len(shape) != 2 else shape[::-1] if self._channels_first else shape
        if config.shape and not self._shape:
            raise ConfigError(f"data.shape is {list(config.shape)}. Audio needs [samples] or [samples, channels]")

    def decode(self, path: Path) -> Array:
        """Return a recording's complete clips, or one padded clip: float32 from -1 to 1."""
        import soundfile

        with soundfile.SoundFile(path) as file:
            if file.frames * file.channels * 4 > self._config.max_mib * MIB:
                raise size_error(str(path), self._config, f"{file.frames:,} samples")
            samples: Array = file.read(dtype="float32", always_2d=True)
            rate = file.samplerate
        if not len(samples):
            raise ValueError("it has no samples")
        self._rate, self._shape = self._rate or rate, self._shape or samples.shape
        length, channels = self._shape
        if rate != self._rate:
            message = f"{path} has a sample rate of {rate} Hz, expected {self._rate} Hz"
            raise DataError(DataProblem.UNFIT, f"{message}. Resample the recordings to the rate that the model takes")
        if channels == 1:
            samples = samples.mean(axis=1, keepdims=True)
        if samples.shape[1] != channels:
            message = f"{path}: expected {channels} channels, found {samples.shape[1]}"
            raise DataError(DataProblem.UNFIT, f"{message}. If data.processing computes features, set data.shape")
        if len(samples) < length:
            samples, self.padded = np.pad(samples, ((0, length - len(samples)), (0, 0))), self.padded + 1
        clips = samples[: len(samples) // length * length].reshape(-1, length, channels)
        return clips.transpose(0, 2, 1) if self._channels_first else clips
