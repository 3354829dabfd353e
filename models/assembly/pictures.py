"""Tell the user how pictures become a model's input."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, ModelCard
from fleetfed.shared.model.pixels import Fit, ask_for_range, picture_shape

_COLOR_MODE_BY_CHANNELS: Final = {1: "gray", 3: "RGB", 4: "RGBA"}


def describe_pixels(model_input: Input, reason: str = "") -> str:
    """Describe a picture input's pixel range and the ``reason`` for it. If the range is unknown, ask for it."""
    pixels = model_input.pixel_rule
    assert pixels is not None
    because = f", because {reason}" if reason else ""
    if pixels.is_known:
        return f"A picture's bytes from 0 to 255 become {pixels} in input {model_input.name}{because}."
    return (
        f"If input {model_input.name} takes pictures, their range is not known{because}. So devices take only "
        f"values that are scaled already. {ask_for_range(model_input.shape)}."
    )


def describe_resizing(model_input: Input, card: ModelCard | None = None) -> str:
    """Describe how picture files are resized to an input's shape. The input must take pictures."""
    picture = picture_shape(model_input.shape)
    assert picture is not None
    order = ", channels first" if picture.channels_first else ""
    size = f"{picture.width} x {picture.height} pixels ({_COLOR_MODE_BY_CHANNELS[picture.channels]}{order}, bilinear"
    match card.picture_fit if card else model_input.fit:
        case Fit.CROP:
            return f"Picture files are cropped at their center, and resized to {size})."
        case Fit.PAD:
            return f"Picture files keep their proportions, and are padded with gray to {size})."
    return f"Picture files are stretched to {size}, not cropped)."


def with_fit(inputs: Sequence[Input], fit: str) -> tuple[Input, ...]:
    """State how pictures get the first input's size, unless ``fit`` is empty. Raise `ConfigError` if it is invalid."""
    if not fit:
        return tuple(inputs)
    if fit not in tuple(Fit):
        raise ConfigError(f"`fit` must be one of {', '.join(Fit)}, not {fit!r}")
    if picture_shape(inputs[0].shape) is None:
        raise ConfigError(f"an input of shape {inputs[0].shape} takes no pictures. Omit --fit")
    return replace(inputs[0], fit=Fit(fit)), *inputs[1:]
