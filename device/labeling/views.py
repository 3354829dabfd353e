"""Describe an input for the page: as a picture, a sound, a plot or a row of values."""

from __future__ import annotations

import base64
import io
import wave
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.device.serving import previews
from fleetfed.device.serving.example_file import Example, inputs_of
from fleetfed.shared.data.fitting.offered import real_values
from fleetfed.shared.data.formats.example_store import OFFERED_ARRAY_NAME
from fleetfed.shared.data.formats.folders import pictures
from fleetfed.shared.data.formats.folders.folder import is_picture
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, reshape_examples
from fleetfed.shared.model.card import Input, ModelCard
from fleetfed.shared.model.pixels import picture_shape
from fleetfed.shared.system import extras

View = dict[str, Any]
_MAX_PLAYED_SECONDS: Final = 60
_MAX_PLOTTED_ROWS: Final = 2000
_MAX_PLOTTED_CHANNELS: Final = 12


def preview_of_file(path: Path) -> Example:
    """Decode a picture or a recording, so that no file reaches the browser. Raise `ConfigError` or `OSError`."""
    if is_picture(path):
        image = pictures.read_stored(path)
        image = image if image.mode[0] in "IF" else image.convert("RGB")
        image.thumbnail((previews.MAX_SIDE_PIXELS, previews.MAX_SIDE_PIXELS))
        return previews.of_picture(np.asarray(image))
    extras.require("audio", "soundfile", purpose="playing audio files")
    import soundfile

    try:
        with soundfile.SoundFile(path) as file:
            return previews.of_sound(file.read(_MAX_PLAYED_SECONDS * file.samplerate, "float32"), file.samplerate)
    except (soundfile.SoundFileError, ValueError) as error:
        raise ConfigError(f"{path} cannot be played: {error}") from error


def of_file(path: Path) -> View:
    """Return the view of a picture or a recording, with its name. Raise as `preview_of_file`."""
    return of_preview(preview_of_file(path)) | {"name": path.name}


def of_preview(preview: Example) -> View:
    """Return the view of a result of `previews.to_arrays`."""
    if "picture" in preview:
        height, width, _ = preview["picture"].shape
        return {"kind": "picture", "width": width, "height": height, "bytes": _base64(preview["picture"].tobytes())}
    sound, file = preview["sound"], io.BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setparams((1, 2, int(preview["rate"]), len(sound), "NONE", ""))
        writer.writeframes(sound.tobytes())
    return {**_plot(sound[:, None] / 32767, ()), "wav": _base64(file.getvalue())}


def of_example(example: Example, card: ModelCard) -> list[View]:
    """Return a view of each input. Raise `ConfigError` if the example does not fit the model."""
    arrays, views = inputs_of(example), []
    for expected in card.inputs:
        stored = next(iter(arrays.values())) if len(arrays) == 1 else arrays.get(expected.name, np.empty(0))
        if (x := reshape_examples(stored[None], expected.shape)) is None:
            raise ConfigError(f"this input has shape {stored.shape}, but the model takes {expected.shape}. See --model")
        if OFFERED_ARRAY_NAME in example:
            x = real_values(x, expected, "the sample")
        views.append(_of_values(x[0], expected, [each.name for each in card.series.channels] if card.series else []))
    return views


def _of_values(x: Array, expected: Input, channels: list[str]) -> View:
    picture = picture_shape(x.shape)
    if expected.sample_rate and x.size == max(x.shape):
        return of_preview(previews.of_sound(x, expected.sample_rate))
    if expected.columns and not channels:
        values = [f"{value:.6g}" for value in x.ravel()]
        return {"kind": "row", "values": list(zip(expected.columns, values, strict=True))}
    rows = x.squeeze().reshape(max(x.squeeze().shape[:1], default=1), -1)
    if channels or (not picture and min(rows.shape) <= _MAX_PLOTTED_CHANNELS) or min(rows.shape) == 1:
        return _plot(x if channels else rows if len(rows) >= rows.shape[1] else rows.T, channels)
    if not picture:
        return of_preview(previews.of_picture(rows))
    x = np.moveaxis(x, 0, -1) if picture.channels_first else x
    if x.dtype != np.uint8 and (pixels := expected.pixels) and pixels.is_known:
        x = ((x - np.array(pixels.black)) * 255 / np.subtract(pixels.white, pixels.black)).round()
        x = x.clip(0, 255).astype(np.uint8)
    return of_preview(previews.of_picture(x))


def _plot(rows: Array, names: list[str] | tuple[()]) -> View:
    """Return the lines of an array of shape (time, channels). A long one is reduced to its extremes."""
    if len(rows) > _MAX_PLOTTED_ROWS:
        starts = np.linspace(0, len(rows), _MAX_PLOTTED_ROWS // 2, endpoint=False).astype(int)
        rows = np.stack([np.minimum.reduceat(rows, starts), np.maximum.reduceat(rows, starts)], 1)
    lines = rows.reshape(-1, rows.shape[-1]).T.astype(float)
    return {"kind": "plot", "lines": lines[:_MAX_PLOTTED_CHANNELS].tolist(), "names": list(names)}


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
