"""Decode audio files with soundfile, and cut them into clips. soundfile is optional, so it is imported late."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders.decoding import Shape, most_frequent_header, required_shape
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import BLOCK_VALUES, Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.inputs_outputs import MAX_SAMPLE_RATE
from fleetfed.shared.system import extras

_MIN_CLIP_SAMPLES: Final = 4000
"""A quarter of a second at 16 kHz. A shorter input without a sample rate takes flattened features."""
_MAX_CHANNELS: Final = 8


def usual_rate(sample: list[Path]) -> int:
    """Return the sample rate that most of these recordings have; 0 if none can be read."""
    extras.require("audio", "soundfile", purpose="a directory of audio files")
    (rate,) = most_frequent_header(_header, sample, 1)
    return rate if 1 < rate <= MAX_SAMPLE_RATE else 0


def _required_rate(config: DataConfig, card: ModelCard | None) -> int:
    """Return the rate that recordings must have; 0 if neither the model nor the settings give one."""
    model_rate = card.inputs[0].sample_rate if card and card.inputs else 0
    # A processing function may resample the recordings.
    if config.processing:
        return config.sample_rate or model_rate
    return model_rate or config.sample_rate


def _check_takes_samples(card: ModelCard, clip: Shape, *, has_rate: bool) -> None:
    """Raise `DataError` if an input has the shape of features."""
    is_short = bool(clip) and card.has_strict_inputs and not has_rate and clip[0] < _MIN_CLIP_SAMPLES
    if card.inputs and (is_short or not clip or clip[1] > _MAX_CHANNELS):
        raise DataError(
            DataProblem.UNFIT,
            f"model {card.name} takes {' x '.join(map(str, card.input_shape))} values, which look like features such "
            "as MFCCs, and not like a recording. Compute them as your application does, with --processing "
            "FILE.py:FUNCTION (data.processing on a device). See docs/how-to/labels.md",
        )


def _header(path: Path) -> Shape:
    import soundfile

    with soundfile.SoundFile(path) as file:
        return file.samplerate, file.frames or 1, file.channels


class Sound:
    """Decodes recordings, and cuts them into clips of one length.

    Attributes:
        form: the settings on which the result of `decode` depends.
        notes: remarks for the user.

    Raises:
        DataError: the model's sample rate is not known.
    """

    def __init__(self, config: DataConfig, targets: Targets, sample: list[Path]) -> None:
        extras.require("audio", "soundfile", purpose="a directory of audio files")
        shape = required_shape(config, targets)
        if len(shape) == 1:
            shape = (*shape, 1)
        self._channels_first = len(shape) == 2 and shape[0] < shape[1]
        if self._channels_first:
            shape = shape[::-1]
        self._shape: Shape = shape if len(shape) == 2 else ()
        if config.shape and not self._shape:
            raise ConfigError(f"data.shape is {list(config.shape)}. Audio needs [samples] or [samples, channels]")
        rate, frames, channels = most_frequent_header(_header, sample, 3)
        card = targets.card
        required_rate = _required_rate(config, card)
        if card and not config.processing and not config.shape:
            _check_takes_samples(card, self._shape, has_rate=bool(required_rate))
        if card and card.has_strict_inputs and not required_rate and not config.processing:
            raise DataError(
                DataProblem.UNFIT,
                f"model {card.name} does not specify its sample rate. Most recordings have {rate} Hz. Build the "
                "model with the rate that your application passes: --sample-rate HZ (`sample_rate` in Python)",
            )
        self._rate = required_rate or rate
        self.notes: list[str] = []
        if card and not required_rate and config.processing:
            self.notes.append(
                f"the processing function gets {rate} Hz, as most recordings have. Keep this rate on all devices, "
                "which data.sample_rate enforces"
            )
        elif card and not required_rate:
            self.notes.append(
                f"the model does not specify its sample rate, so that of most recordings is used: {rate} Hz. Keep this "
                "rate on all devices, or build the model with --sample-rate"
            )
        self._shape = self._shape or (frames, channels)
        self.form = self._shape, self._channels_first, self._rate

    def count(self, path: Path) -> int:
        """Return the number of clips in a file; 1 if it cannot be read."""
        _, frames = most_frequent_header(_header, [path], 2)
        return max(frames // self._shape[0], 1)

    def decode(self, path: Path, number: int) -> dict[str, Array]:
        """Return one part of a recording, counted from its end. The whole recording may not fit in memory.

        Returns:
            ``x`` has complete clips or one ``padded`` clip, as float32 from -1 to 1. ``more`` is whether there are
            further parts.
        """
        import soundfile

        length, channels = self._shape
        with soundfile.SoundFile(path) as file:
            if file.samplerate != self._rate:
                message = f"{path} has a sample rate of {file.samplerate} Hz, expected {self._rate} Hz"
                raise DataError(DataProblem.UNFIT, f"{message}. Resample the recordings to the model's rate")
            step = max(BLOCK_VALUES // length, 1) * length
            end = max(file.frames // length, 1) * length - number * step
            start = file.seek(max(end - step, 0))
            samples: Array = file.read(end - start, dtype="float32", always_2d=True)
        if not len(samples):
            raise ValueError("it has no samples")
        if channels == 1:
            samples = samples.mean(axis=1, keepdims=True)
        if samples.shape[1] != channels:
            message = f"{path}: expected {channels} channels, found {samples.shape[1]}"
            raise DataError(DataProblem.UNFIT, f"{message}. If data.processing computes features, set data.shape")
        padded = len(samples) < length
        if padded:
            samples = np.pad(samples, ((0, length - len(samples)), (0, 0)))
        clips = samples[: len(samples) // length * length].reshape(-1, length, channels)
        x = clips.transpose(0, 2, 1) if self._channels_first else clips
        return {"x": x, "padded": np.array(padded), "more": np.array(start > 0)}
