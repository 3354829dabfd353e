"""Accept a .tflite file wherever a model is expected. An ordinary file is imported; a trainable one is used as is."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from fleetfed.models.assembly.built import BuiltModel, check_same_batch_size
from fleetfed.models.assembly.names import valid_name
from fleetfed.models.importer.isolation import import_model
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.model.flatbuffer import Table
from fleetfed.shared.model.ordinary.write_back import original_of, write_back
from fleetfed.shared.system import extras
from fleetfed.shared.training.rehearsal import stored_examples
from fleetfed.shared.wire import limits

IMPORT_OPTIONS: Final = (
    "examples",
    "rehearse",
    "last_layers",
    "train_classes",
    "threshold",
    "classes",
    "add_classes",
    "outputs",
)
"""The options of a build that apply only to a .tflite file."""
_SUFFIXES: Final = (".tflite", ".lite")
"""Edge Impulse's downloads end in .lite."""
_MODEL_BUFFERS_FIELD: Final = 4
_MODEL_METADATA_FIELD: Final = 6
_METADATA_NAME_FIELD: Final = 0
_METADATA_BUFFER_FIELD: Final = 1
_BUFFER_DATA_FIELD: Final = 0


def is_tflite(source: str | Path) -> bool:
    """Return whether a model's name refers to a .tflite file, by its suffix or else by its first bytes."""
    path = Path(source)
    if path.suffix in _SUFFIXES:
        return True
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(8)[4:] == b"TFL3"
    return False


def is_ordinary(source: str | Path) -> bool:
    """Return whether a model's name refers to an existing .tflite file without a card."""
    path = Path(source)
    return is_tflite(path) and path.is_file() and not _has_card(path)


def import_hash(trainable: bytes) -> bytes:
    """Return the SHA-256 of the file that a trainable .tflite was imported from; empty if it was not imported."""
    model = Table.root(trainable, b"TFL3")
    for index in range(model.count(_MODEL_METADATA_FIELD)):
        entry = model.entry(_MODEL_METADATA_FIELD, index)
        if entry.vector(_METADATA_NAME_FIELD, "u1").tobytes() == b"fleetfed_import":
            buffer = model.entry(_MODEL_BUFFERS_FIELD, entry.integer(_METADATA_BUFFER_FIELD, "<u4"))
            return buffer.vector(_BUFFER_DATA_FIELD, "u1").tobytes()
    return b""


def is_original_of(path: Path, trainable: bytes) -> bool:
    """Return whether a trainable model was imported from this file. Such a model holds the file's hash."""
    return is_tflite(path) and path.is_file() and hashlib.sha256(path.read_bytes()).digest() in trainable


def check_original(path: Path, trainable: bytes, card: ModelCard) -> None:
    """Raise `ConfigError` unless ``path`` is exactly the file that the model was imported from."""
    expected, actual = (hashlib.sha256(content).hexdigest() for content in (original_of(trainable, card), read(path)))
    # With added classes, the attached original is larger than the imported file, so also check the import's hash.
    if actual != expected and not is_original_of(path, trainable):
        raise ConfigError(
            f"model {card.name} was imported from a file with the SHA-256 {expected[:12]}, but {path} has "
            f"{actual[:12]}. Use the file that was imported, or omit it"
        )


def build(path: Path, **options: Any) -> BuiltModel:
    """Return a trainable model for a .tflite file.

    A trainable file with a card is returned unchanged, unless it gets a new head. Any other file is imported, and
    reuses the inputs and class names of a card next to it.

    Args:
        path: the file.
        options: fields of `ImportOptions`. Those that are None or empty keep their defaults.

    Raises:
        ConfigError: the file cannot be read or trained, or an option does not apply to it.
    """
    explicit_options = {name: value for name, value in options.items() if is_given(value)}
    unknown = sorted(explicit_options.keys() - {field.name for field in fields(ImportOptions)})
    if unknown:
        raise ConfigError(
            f"{path}: `{unknown[0]}` applies only to Keras models. A .tflite file's loss follows from its `objective`, "
            "and the file takes the same values as in your application"
        )
    data = read(path)
    card = read_card(path)
    if card is not None:
        card.check_file(data)
    is_trainable = card is not None and card.signatures != INFERENCE_SIGNATURES
    if card is not None and card.origin is not None and "add_classes" in explicit_options:
        if card.rehearsal is not None and not explicit_options.keys() >= {"examples", "rehearse"}:
            explicit_options |= {"examples": stored_examples(data, card), "rehearse": True}
        data = write_back(data, card).data
        if card.classes:
            explicit_options = {
                "outputs": list(map(str, card.origin.outputs)),
                "objective": card.task.value,
            } | explicit_options
    elif card is not None and is_trainable and explicit_options.keys() & {"classes", "add_classes"}:
        from fleetfed.models.export.inference import make_inference_file

        data = make_inference_file(data)
    elif card is not None and is_trainable:
        check_same_batch_size(card, explicit_options.pop("batch_size", None))
        if explicit_options.keys() - {"y", "frozen"} or explicit_options.get("frozen", "float32") != "float32":
            raise ConfigError(
                f"{path} is trainable already, and takes no options. To change it, run `fleetfed model export {path} "
                "--out plain.tflite`, and build from that file"
            )
        return BuiltModel(data=data, card=card)
    extras.require("coordinator", "ai_edge_litert", purpose="importing a .tflite file")
    explicit_options.setdefault("name", valid_name(path.stem) if card is None else card.name)
    return import_model(data, ImportOptions(**explicit_options, card=card, nearby_labels=path.with_name("labels.txt")))


def read(path: Path) -> bytes:
    """Return the content of a model file. Raise `ConfigError` if it is missing, or too large for a fleet."""
    if not path.is_file():
        raise ConfigError(f"{path}: no such file")
    try:
        if path.stat().st_size > limits.MAX_BLOB_BYTES:
            raise ConfigError(f"{path} has {path.stat().st_size:,} bytes, but the limit is {limits.MAX_BLOB_BYTES:,}")
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error


def read_card(path: Path) -> ModelCard | None:
    """Return the card next to a model file, if there is one. Raise `ConfigError` if it is corrupt."""
    card = path.with_suffix(".card")
    try:
        return ModelCard.decode(read(card)) if _has_card(path) else None
    except RemoteProtocolError as error:
        raise ConfigError(f"{card}: {error}. Build the model again") from error


def _has_card(path: Path) -> bool:
    # A build of NAME.lite writes NAME.tflite and NAME.card, and that card does not describe NAME.lite.
    if path.suffix != ".tflite" and path.with_suffix(".tflite").exists():
        return False
    return path.with_suffix(".card").exists()


def is_given(value: Any) -> bool:
    """Return whether an option has a value other than None, 0 or an empty string or sequence."""
    if isinstance(value, str | int | tuple | list):
        return bool(value)
    return value is not None
