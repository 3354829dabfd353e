"""Decide what a model's name means, and load that model. Every command and the Python API use this module."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path
from typing import Any

from fleetfed.models import keras_source, tflite_source, zoo
from fleetfed.models.assembly.built import BuiltModel, check_same_batch_size
from fleetfed.models.assembly.notes import notes_to_print
from fleetfed.models.formats import reject_other_formats
from fleetfed.models.sensors import description
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import INFERENCE_SIGNATURES


class SourceKind(Enum):
    """What a model's name refers to."""

    BUILT_IN = auto()
    DESCRIPTION = auto()
    ORDINARY_TFLITE = auto()
    FILE_WITH_CARD = auto()
    KERAS = auto()


def source_kind(source: str | Path) -> SourceKind:
    """Return what a model's name refers to. Raise `ConfigError` if it has no supported form."""
    name = str(source)
    if not tflite_source.is_tflite(name):
        reject_other_formats(name)
    if name in zoo.MODEL_NAMES:
        return SourceKind.BUILT_IN
    if description.is_description(name):
        return SourceKind.DESCRIPTION
    if tflite_source.is_ordinary(name):
        return SourceKind.ORDINARY_TFLITE
    if tflite_source.is_tflite(name) or Path(name).suffix == ".safetensors":
        return SourceKind.FILE_WITH_CARD
    # The builder explains how to convert a SavedModel.
    if keras_source.is_keras_model(name) or Path(name, "saved_model.pb").is_file():
        return SourceKind.KERAS
    raise ConfigError(
        f"{name} is not a model. Pass a .tflite or .keras file, file.py:function, a .toml file that describes "
        f"channels, or a built-in model ({', '.join(zoo.MODEL_NAMES)})"
    )


def load_model(
    source: str | Path, *, seed: int = 1, targets: Callable[[], Any] = lambda: None, **options: Any
) -> BuiltModel:
    """Return the trainable model that a name refers to. A Keras model is built in a separate process.

    Args:
        source: The model's name or path.
        seed: The random seed for the initial weights of a built-in model or a description.
        targets: Returns the targets of some examples, or None. It is called only if the model depends on them.
        options: The arguments of `tflite_source.build` or `keras_source.flags`. Empty ones are ignored.

    Raises:
        ConfigError: The model cannot be read or built, or an option does not apply to it.
    """
    path = Path(source)
    kind = source_kind(source)
    options = {name: value for name, value in options.items() if tflite_source.is_given(value)}
    if kind is SourceKind.KERAS:
        return keras_source.build(str(source), *keras_source.flags(**options), y=targets())
    batch_size = options.pop("batch_size", None)
    if kind is SourceKind.FILE_WITH_CARD and not options:
        stored = _read_with_card(path)
        if stored.card.signatures != INFERENCE_SIGNATURES:
            check_same_batch_size(stored.card, batch_size)
            return stored
    if tflite_source.is_tflite(path):
        return tflite_source.build(path, y=targets(), batch_size=batch_size, **options)
    if options:
        raise ConfigError(f"{source} defines the whole model, so it takes no options. Omit {', '.join(options)}")
    built = zoo.load(str(source), seed) if kind is SourceKind.BUILT_IN else description.build(path, seed)
    check_same_batch_size(built.card, batch_size)
    return built


def load_and_report(
    source: str | Path, on_progress: Callable[[str], object], *, keeps_model: bool = False, **arguments: Any
) -> BuiltModel:
    """Call `load_model` for a command. Report a build, an import and the `notes_to_print` to ``on_progress``."""
    kind = source_kind(source)
    if kind is SourceKind.KERAS:
        on_progress(f"Building {source}. This takes ten seconds to a few minutes, depending on its depth")
    elif kind is SourceKind.ORDINARY_TFLITE:
        on_progress(f"{source} has no card, so it is imported. For more options, run `fleetfed model build` first.")
    model = load_model(source, **arguments)
    for note in notes_to_print(model.notes, keeps_model=keeps_model):
        on_progress(f"Note: {note}")
    return model


def _read_with_card(path: Path) -> BuiltModel:
    data = tflite_source.read(path)
    card = tflite_source.read_card(path)
    if card is None:
        raise ConfigError(f"{path} has no .card file next to it. Create both with `fleetfed model build`")
    card.check_file(data)
    return BuiltModel(data=data, card=card)
