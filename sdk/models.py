"""Convert any supported model argument into an initial `Run`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from fleetfed.models import tflite_source
from fleetfed.models.assembly.built import (
    ORIGIN_DROPPED_NOTE,
    STANDARDIZE_ON_DEVICE,
    BuiltModel,
    InputRange,
    check_batch_size,
    check_same_batch_size,
    scaled_on_device,
)
from fleetfed.models.assembly.notes import notes_to_print
from fleetfed.models.labels import resolve_class_names
from fleetfed.models.loader import SourceKind, load_model, source_kind
from fleetfed.sdk.caller import warn
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.pytorch import is_module
from fleetfed.sdk.run import Run, with_size_warning
from fleetfed.shared.aggregate.statistics import Statistics
from fleetfed.shared.data import dataset
from fleetfed.shared.errors import ConfigError


def build(
    model: Any,
    *,
    batch_size: int | None = None,
    name: str = "",
    class_names: Sequence[str] = (),
    label_file: str | Path | None = None,
    loss: Any = None,
    objective: str = "",
    y: Any = None,
    target_shape: Sequence[int] | None = None,
    frozen: str = "float32",
    gradient_clipping: bool = False,
    input_range: InputRange | None = None,
    input_unit: str = "",
    columns: Sequence[str] = (),
    sample_rate: int = 0,
    start: str = "",
    standardize: Statistics | Literal["device"] | None = None,
    examples: Any = None,
    rehearse: bool = False,
    last_layers: int = 0,
    train_classes: Sequence[str | int] = (),
    threshold: float | None = None,
    classes: int = 0,
    add_classes: int = 0,
    outputs: Sequence[str | int] = (),
    fit: str = "",
) -> Run:
    """Build a trainable .tflite from a Keras model or an ordinary .tflite, with the options of `fleetfed model build`.

    Pass the result to `simulate` or `Fleet.publish`, or write it with `Run.save`. Each note of
    `fleetfed model check` is issued as a warning. `simulate` cannot add standardization to a built model, so pass
    ``standardize`` if the data's scale is far from 1.

    Args:
        model: A Keras model, the path of a .tflite, .keras or .h5 file, or ``"file.py:function"``.
        batch_size: The number of examples in a training step. It is fixed in the file. Defaults to 16, or to 4 for an
            object detector. Keras's default is 32.
        name: The name of the model. Defaults to the Keras model's name.
        class_names: The name of each class, in order.
        label_file: A text file with these names, one per line. A .tflite may have its own.
        loss: A Keras loss or its name. Defaults to the loss that the model was compiled with.
        objective: ``classification``, ``multi_label``, ``regression`` or ``reconstruction``, if the loss is unclear.
            With ``forecast``, the targets are later rows of the input, and a Keras model predicts the change from the
            last row.
        y: The targets of some examples, as for Keras's ``fit``. They are used to infer the target shape for a custom
            loss, and to detect an autoencoder. This replaces the command's ``--data``. The shape is (n, ...), with
            integers for class indices and floats for other targets.
        target_shape: The shape of one example's target, for a custom loss if there is no ``y``.
        frozen: The data type of frozen weights: ``float32``, ``float16`` or ``int8``.
        gradient_clipping: Whether to support clipping. This is automatic if the optimizer has a ``clipnorm``.
        input_range: The expected range of the inputs. Devices use it to reject wrongly scaled data. For pictures,
            these are the values of black and white, such as ``(-1, 1)``. Each may have one number per channel.
        input_unit: The unit of the inputs, for display.
        columns: The names of the table columns that hold the input, in order. Tables with named columns need them.
            `simulate` gives an untrained model those of its data.
        sample_rate: The sample rate of the sound that the model takes, in Hz. Audio files need it. A .tflite may
            have its own, and `simulate` gives an untrained model that of its data.
        start: ``trained``, ``new-head`` or ``random``, if the guess from the weights is wrong. It decides the default
            training; see docs/how-to/rounds.md#default-training.
        standardize: The result of `statistics` or `Fleet.statistics`. The model then standardizes its input with it.
            A regression also learns standardized targets, and returns them in their own unit. For an anomaly detector,
            pass ``"device"``: each device then uses its own statistics. That is the default for an untrained Keras
            autoencoder of rows or windows, if ``objective`` or ``y`` shows that the data has no targets.
        examples: For a .tflite: about 64 inputs like its original training data, as arrays or as a path. They are used
            to rebuild the batch normalization that the conversion to .tflite folded away. An array has shape (n, ...)
            and any numeric dtype, such as uint8 for pictures.
        rehearse: For a .tflite: whether devices also train on ``examples``, with the original model's predictions as
            targets. The model then does not forget classes that the devices' data lacks. Everyone who gets the
            trainable file can read the examples.
        last_layers: For a .tflite: how many final layers are trained. Defaults to all, or to 1 with ``add_classes`` and
            for an object detector. Above 1, an object detector's other classes change too.
        train_classes: For an object detector: the classes that the devices label, by name or number. Only these learn.
        threshold: For an object detector: your application's confidence threshold, at which F1 is measured. Defaults
            to 0.25 for a YOLO, and otherwise 0.5.
        classes: For a .tflite: the number of classes of a new head.
        add_classes: For a .tflite: the number of classes to append to the head, whose weights are kept.
        outputs: For a .tflite: the outputs or tensors to train up to, by name or number. Defaults to all outputs.
        fit: How your application gives a picture the input's size: ``stretch``, ``crop`` or ``pad``. Defaults to
            ``pad`` for a YOLO, to ``crop`` for a FOMO, and otherwise to ``stretch``.

    Returns:
        The model with its current weights and an empty history.

    Raises:
        ConfigError: The model cannot be built. The message lists every reason.

    Examples:
        >>> import fleetfed
        >>> import keras
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, activation="softmax")])
        >>> model.compile(optimizer="sgd", loss="sparse_categorical_crossentropy")
        >>> start = fleetfed.build(model, name="pump", class_names=["normal", "fault"])
        >>> start.card.input_shape, start.card.parameters
        ((4,), 10)
    """
    options = {key: value for key, value in locals().items() if key not in ("model", "label_file")}
    if batch_size is not None:
        check_batch_size(batch_size)
        options["batch_size"] = int(batch_size)
    options["class_names"] = resolve_class_names(class_names, label_file)
    if isinstance(standardize, str):
        if standardize != STANDARDIZE_ON_DEVICE:
            raise ConfigError(f"`standardize` must be statistics or {STANDARDIZE_ON_DEVICE!r}, not {standardize!r}")
        options["standardize"] = None
        run = build(model, **options)
        if run.card.origin is not None:
            warn(ORIGIN_DROPPED_NOTE)
        return Run(model=run.model, card=scaled_on_device(BuiltModel(data=run.model, card=run.card)).card)
    options["clip"] = options.pop("gradient_clipping")
    if is_module(model):
        raise ConfigError("a PyTorch module needs examples that show its shapes. Use fleetfed.from_torch(module, x, y)")
    if isinstance(model, str | Path) and source_kind(model) is not SourceKind.KERAS:
        options |= {"outputs": _as_strings(outputs), "train_classes": _as_strings(train_classes)}
        if frozen == "float32":
            del options["frozen"]
        del options["y"]
        return with_size_warning(_load(model, keeps_model=True, targets=lambda: y, **options))
    for key in tflite_source.IMPORT_OPTIONS:
        if tflite_source.is_given(options.pop(key)):
            raise ConfigError(f"`{key}` applies only to a .tflite file. Change the Keras model instead")
    if batch_size is None:
        del options["batch_size"]
    del options["fit"]
    # Imported late, since it needs TensorFlow.
    from fleetfed.models import builder

    built = (
        builder.build_from_source(str(model), **options)
        if isinstance(model, str | Path)
        else builder.build(model, **options)
    ).with_fit(fit)
    _warn(built.notes)
    return with_size_warning(Run(model=built.data, card=built.card))


def _as_strings(values: Sequence[str | int] | int) -> list[str]:
    return [str(values)] if isinstance(values, str | int) else list(map(str, values))


def _load(source: str | Path, *, keeps_model: bool = False, **arguments: Any) -> Run:
    built = load_model(source, **arguments)
    if not tflite_source.is_tflite(source):
        _warn(built.notes)
    elif notes := notes_to_print(built.notes, keeps_model=keeps_model):
        warn("\n- ".join((f"{Path(source).name} was imported:", *notes)))
    return Run(model=built.data, card=built.card)


def _warn(notes: Sequence[str]) -> None:
    for note in notes:
        warn(f"devices differ from Keras: {note}")


def as_run(model: Any, *, seed: int = 1, data: DataSource | None = None, batch_size: int | None = None) -> Run:
    """Return a run with this model.

    Args:
        model: A Keras model or file, the name of a built-in model, a .tflite file, a file with a card, or a `Run`.
        seed: The random seed for a built-in model's initial weights.
        data: Examples whose targets the model is built for.
        batch_size: The batch size; None for the default. A model that is built already must have it.

    Raises:
        ConfigError: there is no such model, or it cannot be built.
    """
    if isinstance(model, Run):
        check_same_batch_size(model.card, batch_size)
        return model
    if isinstance(model, str | Path):
        return _load(model, seed=seed, targets=lambda: targets_of(data), batch_size=batch_size)
    if not (hasattr(model, "layers") or is_module(model)):
        raise ConfigError(f"model: expected a Keras model, a name, a path or a Run, got {type(model).__name__}")
    return build(model, y=targets_of(data), batch_size=batch_size)


def targets_of(data: DataSource | None) -> Any:
    """Return the targets of a source; None if it cannot be read without a model."""
    try:
        return None if data is None else dataset.read_targets(data.config, arrays=data.arrays)
    # Ignore the error here. If it still applies, it is raised again when the data is read for the built model.
    except ConfigError:
        return None
