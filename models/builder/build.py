"""Build a .tflite file and its card from a Keras model.

TensorFlow is imported by the functions, not by the module, so that the command line can list its commands without it.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fleetfed.models.assembly.blends import with_blends
from fleetfed.models.assembly.built import (
    DEFAULT_BATCH_SIZE,
    BuiltModel,
    InputRange,
    assemble,
    check_names,
    check_options,
    describe_input,
    with_base,
    with_default_scaling,
)
from fleetfed.models.assembly.names import valid_name
from fleetfed.models.assembly.pictures import describe_pixels
from fleetfed.models.builder import cache
from fleetfed.models.builder import source as sources
from fleetfed.models.builder.environment import gc_disabled, keras_settings, quiet, require_tensorflow
from fleetfed.models.builder.metrics import read_metrics
from fleetfed.shared.model.card import (
    FileFields,
    ModelCard,
    TensorKind,
    file_fields,
    main_output,
)
from fleetfed.shared.model.pixels import UNKNOWN_PIXEL_RANGE
from fleetfed.shared.model.recipe import Rehearsed, with_recipe
from fleetfed.shared.model.runtime.interpreter import PROTECTED_OUTPUT_PREFIX
from fleetfed.shared.model.start import Start
from fleetfed.shared.model.table import FLOAT32, TensorSlot

if TYPE_CHECKING:
    import keras

    from fleetfed.models.builder.programs import Programs
    from fleetfed.shared.aggregate.statistics import Statistics

BUILDER_VERSION = 10
"""Increase it whenever the builder would produce a different file from the same model, and no
other field of the card says so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BuiltPaths:
    """Where `build_to_directory` put its files, and the notes of `check`."""

    model: Path
    card: Path
    notes: tuple[str, ...] = ()


def build(
    model: keras.Model,
    *,
    batch_size: int = DEFAULT_BATCH_SIZE,
    name: str = "",
    class_names: Sequence[str] = (),
    loss: Any = None,
    objective: str = "",
    y: Any = None,
    target_shape: Sequence[int] | None = None,
    clip: bool = False,
    frozen: str = "float32",
    input_range: InputRange | None = None,
    input_unit: str = "",
    columns: Sequence[str] = (),
    sample_rate: int = 0,
    start: str = "",
    standardize: Statistics | Path | None = None,
    on_progress: Callable[[str], object] = lambda _: None,
) -> BuiltModel:
    """Build a trainable .tflite from a Keras model, with the model's current weights.

    The verified conversion is kept in the `cache`, so a model that differs only in its trained weights builds quickly.

    Args:
        model: a built model. Its layers must use only operations that the builder's rules cover.
        batch_size: examples in one training step, fixed in the file.
        name: the model's name in cards and topics. If empty, the Keras model's name is used.
        class_names: one name per class, or empty.
        loss: a Keras loss or its name. If None, the compiled loss is used. See `losses` for the rules.
        objective: what the model learns (`Task`, or ``forecast``), if the loss does not determine it.
        y: targets of some examples, which show their shape and kind; an empty array if the data has none.
        target_shape: the shape of one example's target, for a custom loss if there is no ``y``.
        clip: whether plans may clip gradients. It costs a little at each step.
        frozen: how weights that are not trained are stored: float32, float16 or int8.
        input_range: the smallest and largest input value that the model expects. Devices use it to reject data in
            another unit. For pictures, these are the values of black and white, optionally one per channel.
        input_unit: a human-readable unit of the values.
        columns: names of the table columns that hold the input, in the model's order; devices find them by name.
        sample_rate: the samples per second of the sound that the model takes; devices reject other recordings.
        start: a `Start`, or empty to guess it from the weights.
        standardize: statistics of the data, or their JSON file. The built file standardizes its input with them, and
            scales a regression's output back. Without them, `with_default_scaling` applies.
        on_progress: called with each note of `check`, and at the start of each stage that may take minutes.

    Raises:
        ConfigError: the model cannot be built (`CannotBuildError` lists all reasons), an argument is out of range,
            TensorFlow or a TFLite runtime is not installed, or the file does not match the Keras model.
    """
    version = require_tensorflow()
    from fleetfed.models.builder.base import find_base
    from fleetfed.models.builder.convert import convert
    from fleetfed.models.builder.draft import draft_of
    from fleetfed.models.builder.fingerprint import fingerprint
    from fleetfed.models.builder.notes import notes_on
    from fleetfed.models.builder.optimizer import read_optimizer
    from fleetfed.models.builder.precision import computing_in
    from fleetfed.models.builder.programs import Programs, trace_model
    from fleetfed.models.builder.standardize import choose_standardization
    from fleetfed.models.builder.statistics import with_device_momentum
    from fleetfed.models.builder.verify import verify

    check_options(batch_size, frozen, input_range)
    batch_size = int(batch_size)
    optimizer = read_optimizer(model)[0]
    clip = clip or bool(optimizer and optimizer.clip_norm)
    hints = {"loss": loss, "objective": objective, "y": y, "target_shape": target_shape}
    with quiet(), gc_disabled(), computing_in(model, "float32"), with_device_momentum(model), ExitStack() as stack:
        programs = trace_model(model, batch=batch_size, **hints)
        if standardization := choose_standardization(programs, standardize):
            stack.enter_context(standardization.applied_to(model))
            programs = trace_model(model, batch=batch_size, std=standardization.output_moments[1], **hints)
        name = name or valid_name(model.name)
        check_names(name, class_names, main_output(programs.objective.outputs).classes)
        for note in (notes := tuple(notes_on(programs))):
            on_progress(f"Note: {note}")
        weights, draft, recipe = draft_of(programs, Start.parse(start))
        if recipe.rehearsal is Rehearsed.BLENDS:
            rehearsing = replace(programs.objective, rehearses=True, takes_offsets=recipe.measures_rate)
            programs = Programs(rehearsing, programs.infer, batch_size)
        base, verdict = find_base(programs)
        if verdict:
            on_progress(f"The frozen base {verdict}.")
        key = cache.code_hash("fingerprint", "convert", "verify") + fingerprint(programs, clip=clip, base=base)
        converted = _cached_conversion(key, programs)
        is_new = converted is None
        if converted is None:
            on_progress(f"Converting {name}: {len(programs.train.operations):,} operations and their gradients …")
            converted = convert(programs, clip=clip, base=base)
        data, slots = converted
        fields = file_fields(data, slots)
        card = _card(programs, name, class_names, clip, fields, _builder_name(data, version), draft.has_fixed_inputs)
        if base is not None:
            card = with_base(card, data, size=base.size, inputs=base.inputs)
        if standardization:
            card = standardization.describe(card)
        if is_new:
            on_progress("Comparing the file with Keras …")
            verify(programs, data, card)
            cache.store(key, [data, np.array([slot.offset for slot in slots], "<i8").tobytes()])
        card = replace(
            card,
            inputs=describe_input(card.inputs, input_range, input_unit, columns, sample_rate),
            has_strict_inputs=True,
            has_fixed_inputs=draft.has_fixed_inputs,
            is_pretrained=draft.is_pretrained,
            arrived_trained=draft.arrived_trained,
            may_have_trained_base=draft.may_have_trained_base,
            optimizer=optimizer,
            metrics=read_metrics(model, card.outputs)[0],
        )
    flat = np.concatenate([tensor.astype(np.float32).reshape(-1) for tensor in weights.values()])
    built = assemble(data, with_recipe(card, recipe), flat, frozen)
    if programs.objective.rehearses:
        built = with_blends(built)
    for note in built.notes:
        on_progress(f"Note: {note}")
    built = replace(built, notes=(*notes, *built.notes))
    for model_input in card.inputs:
        if model_input.pixel_rule == UNKNOWN_PIXEL_RANGE and len(model_input.shape) == 3:
            on_progress(f"Note: {describe_pixels(model_input, 'the model is trained and has no rescaling layer')}")
    return with_default_scaling(built) if standardize is None else built


def _builder_name(data: bytes, tensorflow_version: str) -> str:
    """Return the card's `builder`, by which a checkpoint recognizes that the same model now gives another file.

    Only files that list protected outputs differ from earlier ones of this `BUILDER_VERSION`. A new version would
    change all cards, also those of the built-in models, which the policies of existing fleets name.
    """
    name = f"fleetfed {BUILDER_VERSION}, tensorflow {tensorflow_version}"
    return f"{name}, listed outputs" if PROTECTED_OUTPUT_PREFIX.encode() in data else name


def _cached_conversion(key: bytes, programs: Programs) -> tuple[bytes, tuple[TensorSlot, ...]] | None:
    """Return the cached result of `convert` for a key, with the weights' current names, or None."""
    cached = cache.load(key)
    if cached is None:
        return None
    data, offsets = cached
    pieces = zip(programs.pieces, np.frombuffer(offsets, "<i8").tolist(), strict=True)
    return data, tuple(
        TensorSlot(name=piece.name, shape=piece.shape, dtype=FLOAT32, offset=offset) for piece, offset in pieces
    )


def _card(
    programs: Programs,
    name: str,
    class_names: Sequence[str],
    clip: bool,
    file: FileFields,
    builder: str,
    is_trained: bool,
) -> ModelCard:
    from fleetfed.models.builder.scaling import scaled_inputs

    inputs = scaled_inputs(programs, is_trained=is_trained)
    main = main_output(programs.objective.outputs)
    outputs = []
    for output in programs.objective.outputs:
        if output is main:
            output = replace(output, class_names=tuple(class_names))
        outputs.append(output)
    kinds = tuple(piece.kind for piece in programs.pieces)
    if set(kinds) == {TensorKind.TRAINED}:
        kinds = ()
    card = ModelCard(
        name=name,
        builder=builder,
        inputs=tuple(inputs),
        outputs=tuple(outputs),
        batch=programs.batch,
        batchwise=programs.batchwise,
        clips=clip,
        kinds=kinds,
        **file,
    )
    card.validate()
    return card


def build_from_source(
    source: str,
    *,
    name: str = "",
    loss: Any = None,
    on_progress: Callable[[str], object] = lambda _: None,
    **options: Any,
) -> BuiltModel:
    """Build from a file or a function.

    Args:
        source: as in `fleetfed.models.builder.source.load`.
        name: the model's name. If empty, its own name is used, or that of the file or function.
        loss, on_progress, options: as in `build`.

    Raises:
        ConfigError: as `build`, or the source cannot be loaded.
    """
    # Once Keras is imported, the user's code may have registered custom layers or changed Keras's settings, so the file
    # alone no longer determines the result.
    key = b"" if "keras" in sys.modules else _key_of_file(source, name=name, loss=loss, **options)
    if key and (cached := cache.load(key + keras_settings())):
        data, card, *notes = cached
        built = BuiltModel(data=data, card=ModelCard.decode(card), notes=tuple(raw_note.decode() for raw_note in notes))
        for note in built.notes:
            on_progress(f"Note: {note}")
        return built
    model = sources.load(source, compiled=loss is None)
    # An object that is not a model may have no name. `build` then reports that it is not a model.
    model_name = name or (sources.name_of(source, model) if hasattr(model, "name") else "")
    built = build(model, name=model_name, loss=loss, on_progress=on_progress, **options)
    # Check the key again, because a training script may have overwritten the file while TensorFlow started.
    if key and key == _key_of_file(source, name=name, loss=loss, **options):
        notes = [note.encode() for note in built.notes]
        cache.store(key + keras_settings(), [built.data, built.card.encode(), *notes])
    return built


def _key_of_file(source: str, **options: Any) -> bytes:
    """Return the cache key of a saved model without starting TensorFlow. The key is empty for other sources."""
    path = Path(source)
    if path.suffix not in (".keras", ".h5", ".hdf5") or options.get("standardize") is not None:
        return b""
    # The repr of a function does not identify what it computes.
    if not isinstance(options.get("loss"), str | None):
        return b""
    y = options.pop("y", None)
    if not (y is None or (isinstance(y, np.ndarray) and not y.dtype.hasobject)):
        return b""
    try:
        content = path.read_bytes()
    except OSError:
        return b""
    targets = None if y is None else (y.dtype.descr, y.shape, hashlib.sha256(y.tobytes()).digest())
    described = repr((hashlib.sha256(content).digest(), path.stem, targets, sorted(options.items())))
    return cache.code_hash("build") + described.encode()


def build_to_directory(source: str, directory: Path, **options: Any) -> BuiltPaths:
    """Build like `build_from_source`, and write ``NAME.tflite`` and ``NAME.card`` to a directory."""
    built = build_from_source(source, **options)
    model = built.save(directory)
    return BuiltPaths(model=model, card=model.with_suffix(".card"), notes=built.notes)
