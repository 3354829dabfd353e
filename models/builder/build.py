"""Build a .tflite file and its card from a Keras model.

TensorFlow is imported by the functions, not by the module: the command line lists its commands without it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.builder import source as sources
from fleetfed.models.builder.environment import quiet, require_tensorflow, uncollected
from fleetfed.models.builder.metrics import read_metrics
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import (
    BASE_SIGNATURES,
    SIGNATURES,
    Features,
    FileFields,
    ModelCard,
    Scaling,
    Task,
    TensorKind,
    file_fields,
    main_output,
)
from fleetfed.shared.model.table import write_weights
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire import limits

if TYPE_CHECKING:
    import keras

    from fleetfed.models.builder.base import Base
    from fleetfed.models.builder.programs import Programs
    from fleetfed.shared.aggregate.statistics import Statistics

VERSION = 9
"""Of the builder: raised whenever it would build another file from the same model."""
DEFAULT_BATCH = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class BuiltModel:
    """A .tflite that infers and trains, its card, and the notes of `check`."""

    data: bytes
    card: ModelCard
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class BuiltPaths:
    """Where `build_to_directory` put its files, and the notes of `check`."""

    model: Path
    card: Path
    notes: tuple[str, ...] = ()


def build(
    model: keras.Model,
    *,
    batch: int = DEFAULT_BATCH,
    name: str = "",
    class_names: Sequence[str] = (),
    loss: Any = None,
    task: str = "",
    y: Any = None,
    target_shape: Sequence[int] | None = None,
    clip: bool = False,
    frozen: str = "float32",
    input_range: tuple[float, float] | None = None,
    input_unit: str = "",
    columns: Sequence[str] = (),
    standardize: Statistics | Path | None = None,
    tell: Callable[[str], object] = lambda _: None,
) -> BuiltModel:
    """Build a trainable .tflite from a Keras model, with the model's current weights.

    Args:
        model: a built model. Its layers must use operations that the builder's rules cover.
        batch: examples in one training step, fixed in the file.
        name: the model's name in cards and topics; the Keras model's own where empty.
        class_names: one per class, or none.
        loss: a Keras loss or its name; what the model was compiled with where None. See `losses` for the rules.
        task: what the model learns (`Task`), if the loss does not determine it.
        y: targets of some examples, which show their shape and kind; an empty array if the data has none.
        target_shape: the shape of one example's target, for a custom loss if there is no ``y``.
        clip: whether plans may clip gradients. It costs a little at each step.
        frozen: how weights that are not trained are stored: float32, float16 or int8.
        input_range: smallest and largest value that the model is made for; devices reject data in another unit.
        input_unit: what the values are, for people.
        columns: names of the table columns that hold the input, in the model's order; devices find them by name.
        standardize: statistics of the data, or their JSON file. The built file standardizes its input with them.
        tell: called with each note of `check`, and at the start of each stage that may take minutes.

    Raises:
        ConfigError: the model cannot be built (`CannotBuildError` lists all reasons), an argument is out of range,
            TensorFlow or a TFLite runtime is not installed, or the file does not match the Keras model.
    """
    version = require_tensorflow()
    from fleetfed.models.builder.base import find_base
    from fleetfed.models.builder.convert import convert
    from fleetfed.models.builder.frozen import KINDS, store
    from fleetfed.models.builder.layout import cut
    from fleetfed.models.builder.notes import notes_on
    from fleetfed.models.builder.optimizer import read_optimizer
    from fleetfed.models.builder.precision import computing_in
    from fleetfed.models.builder.programs import trace_model
    from fleetfed.models.builder.standardize import standardized_input, standardizing
    from fleetfed.models.builder.statistics import steady
    from fleetfed.models.builder.verify import verify, verify_equal

    if not 1 <= batch <= 4096:
        raise ConfigError(f"`batch` must be between 1 and 4096, not {batch}")
    if frozen not in KINDS:
        raise ConfigError(f"`frozen` must be one of {', '.join(KINDS)}, not {frozen!r}")
    if input_range is not None and not input_range[0] < input_range[1]:
        raise ConfigError(
            f"input range {input_range[0]:g} to {input_range[1]:g} is invalid: the minimum must be below the maximum"
        )
    optimizer = read_optimizer(model)[0]
    clip = clip or bool(optimizer and optimizer.clip_norm)
    hints = {"loss": loss, "task": task, "y": y, "target_shape": target_shape}
    with quiet(), uncollected(), computing_in(model, "float32"), steady(model), ExitStack() as stack:
        programs = trace_model(model, batch=batch, **hints)
        if standardize is not None:
            main = main_output(programs.objective.outputs)
            autoencoder = main.autoencodes or main.task is Task.RECONSTRUCTION
            raw = standardized_input(programs, standardize, autoencoder=autoencoder)
            stack.enter_context(standardizing(model, raw, autoencoder=autoencoder))
            programs = trace_model(model, batch=batch, std=raw.std if autoencoder else (), **hints)
        name = name or sources.valid_name(model.name)
        _check_names(name, class_names, main_output(programs.objective.outputs).classes)
        for note in (notes := tuple(notes_on(programs))):
            tell(f"Note: {note}")
        base, verdict = find_base(programs)
        if verdict:
            tell(f"The frozen base {verdict}.")
        operations = len(programs.train.operations)
        tell(f"Converting {name}: {operations:,} operations and their gradients …")
        data, slots = convert(programs, clip=clip, base=base)
        builder = f"fleetfed {VERSION}, tensorflow {version}"
        card = _with_base(_card(programs, name, class_names, clip, file_fields(data, slots), builder), base, data)
        if standardize is not None:
            card = replace(card, inputs=(raw,))
        tell("Comparing the file with Keras …")
        verify(programs, data, card)
        card = _describe_input(
            replace(card, optimizer=optimizer, metrics=read_metrics(model, card.outputs)[0]),
            input_range,
            input_unit,
            columns,
        )
        values = [np.asarray(variable) for variable in model.weights]
    flat = np.concatenate([cut(values, piece).astype(np.float32).reshape(-1) for piece in programs.pieces])
    built = _with_weights(data, card, flat)
    if frozen == "float32":
        return replace(built, notes=notes)
    data, slots = store(data, slots, frozen)
    smaller = _with_weights(data, _with_base(replace(card, **file_fields(data, slots)), base, data), flat)
    verify_equal(built.data, built.card, smaller.data, smaller.card, what=f"storing frozen weights as {frozen}")
    return replace(smaller, notes=notes)


def _describe_input(
    card: ModelCard, input_range: tuple[float, float] | None, input_unit: str, columns: Sequence[str]
) -> ModelCard:
    first = replace(
        card.inputs[0], range=tuple(map(float, input_range or ())), unit=input_unit[:100], columns=tuple(columns)
    )
    if columns and (len(card.inputs) > 1 or not first.takes_columns(columns)):
        raise ConfigError(
            f"--columns (length {len(columns)}) does not match the model's input shapes: "
            f"{', '.join(str(each.shape) for each in card.inputs)}. The model must have a single input, with "
            "one distinct name per value"
        )
    return replace(card, inputs=(first, *card.inputs[1:]))


def _with_base(card: ModelCard, base: Base | None, data: bytes) -> ModelCard:
    from fleetfed.models.builder.signature_hash import signature_hash

    if base is None:
        return card
    features = Features(size=base.size, inputs=base.inputs, sha256=signature_hash(data, "base"))
    return replace(card, features=features, signatures=tuple(sorted(SIGNATURES + BASE_SIGNATURES)))


def _with_weights(data: bytes, card: ModelCard, flat: NDArray[np.float32]) -> BuiltModel:
    patched = bytearray(data)
    write_weights(patched, card.table, flat)
    return BuiltModel(data=bytes(patched), card=card)


def _check_names(name: str, class_names: Sequence[str], classes: int) -> None:
    if not 1 <= len(name) <= limits.MAX_ID or not set(name) <= set("abcdefghijklmnopqrstuvwxyz0123456789_-"):
        raise ConfigError(
            f"model name {name!r} must be 1 to {limits.MAX_ID} characters long and contain only a-z, 0-9, _ and -"
        )
    if class_names and len(class_names) != classes:
        raise ConfigError(f"expected {classes} class names, got {len(class_names)}")
    for number, each in enumerate(class_names):
        # A device's label 1 means class 1, whatever a class is called.
        if each.strip().isdigit() and int(each) != number:
            raise ConfigError(
                f"class {number} cannot be named {each!r}, because a numeric name must equal the class index"
            )


def _card(
    programs: Programs,
    name: str,
    class_names: Sequence[str],
    clip: bool,
    file: FileFields,
    builder: str,
) -> ModelCard:
    from fleetfed.models.builder.scaling import find_scalings

    inputs = tuple(
        replace(each, scaling=Scaling.RAW if looked_up else scaling)
        for each, scaling, looked_up in zip(
            programs.interface.inputs, find_scalings(programs.interface), programs.takes_whole_numbers(), strict=True
        )
    )
    main = main_output(programs.objective.outputs)
    kinds = tuple(piece.kind for piece in programs.pieces)
    card = ModelCard(
        name=name,
        builder=builder,
        inputs=inputs,
        outputs=tuple(
            replace(each, class_names=tuple(class_names)) if each is main else each
            for each in programs.objective.outputs
        ),
        batch=programs.batch,
        batchwise=programs.batchwise,
        clips=clip,
        kinds=kinds if set(kinds) != {TensorKind.TRAINED} else (),
        **file,
    )
    card.validate()
    return card


def build_from_source(source: str, *, name: str = "", loss: Any = None, **options: Any) -> BuiltModel:
    """Build from a file or a function.

    Args:
        source: as in `fleetfed.models.builder.source.load`.
        name: the model's name. If empty, its own name is used, or that of the file or function.
        loss, options: as in `build`.

    Raises:
        ConfigError: as `build`, or the source cannot be loaded.
    """
    model = sources.load(source, compiled=loss is None)
    # An object that is not a model has no name. `build` reports that.
    name = name or (sources.name_of(source, model) if hasattr(model, "name") else "")
    return build(model, name=name, loss=loss, **options)


def build_to_directory(source: str, directory: Path, **options: Any) -> BuiltPaths:
    """Build like `build_from_source`, and write ``NAME.tflite`` and ``NAME.card`` to a directory."""
    built = build_from_source(source, **options)
    paths = BuiltPaths(model=directory / f"{built.card.name}.tflite", card=directory / f"{built.card.name}.card")
    write_atomic(paths.model, built.data)
    write_atomic(paths.card, built.card.encode())
    return replace(paths, notes=built.notes)
