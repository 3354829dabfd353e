"""The steps that every builder shares: check the options, complete the card, and put the weights into the file.

The functions import LiteRT's schema lazily, because that import is slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.assembly import pictures
from fleetfed.models.assembly.samples import as_examples, distance
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.attachments import Span
from fleetfed.shared.model.card import (
    BASE_SIGNATURES,
    TRAINABLE_SIGNATURES,
    Features,
    Input,
    ModelCard,
    Scaling,
    Task,
    file_fields,
)
from fleetfed.shared.model.inputs_outputs import MAX_SAMPLE_RATE
from fleetfed.shared.model.pixels import Pixels
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import FLOAT32, write_weights
from fleetfed.shared.model.untrained import has_trained_layers
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire import limits

DEFAULT_BATCH_SIZE: Final = 16
MAX_BATCH_SIZE: Final = 4096
FROZEN_TYPES: Final = ("float32", "float16", "int8")
STANDARDIZE_ON_DEVICE: Final = "device"
"""The value of the option ``standardize`` that selects `scaled_on_device`."""
ORIGIN_DROPPED_NOTE: Final = (
    "The original's application does not standardize its input, so applications get the trainable file instead."
)
_MAX_PACKING_RELATIVE_ERROR: Final = 0.1
"""Limits how much packed weights may change the output. An error of 0.01 is usual for int8."""

InputRange = tuple[float | Sequence[float], float | Sequence[float]]
"""The smallest and the largest value of an input. For a picture, these are black and white, optionally per channel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BuiltModel:
    """A .tflite that infers and trains, its card, and notes on what devices do differently from the source model."""

    data: bytes
    card: ModelCard
    notes: tuple[str, ...] = ()

    def save(self, directory: Path) -> Path:
        """Write the model and its card to a directory, and return the model's path."""
        path = directory / f"{self.card.name}{self.card.suffix}"
        write_atomic(path, self.data)
        write_atomic(path.with_suffix(".card"), self.card.encode())
        return path

    def with_fit(self, fit: str) -> BuiltModel:
        """Return the model with a card that states how pictures are fitted. Raise as `pictures.with_fit`."""
        return replace(self, card=replace(self.card, inputs=pictures.with_fit(self.card.inputs, fit)))

    def with_notes(self, *notes: str) -> BuiltModel:
        """Return the model with further notes."""
        return replace(self, notes=(*self.notes, *notes))

    def attach(self, content: bytes) -> tuple[BuiltModel, Span]:
        """Return the model with ``content`` appended to its file, and the position of ``content`` in the file."""
        data = self.data + content
        card = replace(self.card, **file_fields(data, self.card.tensors))
        return replace(self, data=data, card=card), Span(offset=len(self.data), size=len(content))


def check_batch_size(batch_size: object) -> None:
    """Raise `ConfigError` unless a model can be built with this batch size."""
    if (
        isinstance(batch_size, bool)
        or not isinstance(batch_size, Integral)
        or not 1 <= int(batch_size) <= MAX_BATCH_SIZE
    ):
        raise ConfigError(f"`batch_size` must be an int between 1 and {MAX_BATCH_SIZE}, not {batch_size!r}")


def check_same_batch_size(card: ModelCard, batch_size: int | None) -> None:
    """Raise `ConfigError` if a model that is built already has another batch size. None accepts any."""
    if batch_size not in (None, card.batch):
        raise ConfigError(
            f"the batch size cannot be set to {batch_size}, because model {card.name} is built for {card.batch}. "
            "Omit it, or pass the model from which this one was built"
        )


def check_options(batch_size: int, frozen: str, input_range: InputRange | None) -> None:
    """Raise `ConfigError` if an option of a build is out of range."""
    check_batch_size(batch_size)
    if frozen not in FROZEN_TYPES:
        raise ConfigError(f"`frozen` must be one of {', '.join(FROZEN_TYPES)}, not {frozen!r}")
    if input_range is not None:
        _parse_input_range(input_range)


def _parse_input_range(input_range: InputRange) -> Pixels:
    try:
        low, high = np.broadcast_arrays(*(np.array(end, np.float64).ravel() for end in input_range))
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"input range {input_range!r} is invalid: expected two numbers, or two lists with one number per channel"
        ) from error
    ends = Pixels(black=tuple(low.tolist()), white=tuple(high.tolist()))
    if not (low.size and np.isfinite([low, high]).all() and (low < high).all()):
        raise ConfigError(f"input range {ends} is invalid: the minimum must be below the maximum, and both be finite")
    return ends


def check_names(name: str, class_names: Sequence[str], classes: int) -> None:
    """Raise `ConfigError` if a card cannot have this name or these class names."""
    if not 1 <= len(name) <= limits.MAX_ID_CHARACTERS or not set(name) <= set("abcdefghijklmnopqrstuvwxyz0123456789_-"):
        raise ConfigError(
            f"model name {name!r} must be 1 to {limits.MAX_ID_CHARACTERS} characters long and contain only a-z, "
            "0-9, _ and -"
        )
    if class_names and len(class_names) != classes:
        raise ConfigError(f"expected {classes} class names, got {len(class_names)}")
    for number, class_name in enumerate(class_names):
        # A device's label 1 means class 1, regardless of the class names.
        if class_name.strip().isdigit() and int(class_name) != number:
            raise ConfigError(
                f"class {number} cannot be named {class_name!r}, because a numeric name must equal the class index. "
                f"Use a name such as 'class {class_name.strip()}', in --label-file or --class-name and in the data"
            )


def describe_input(
    inputs: Sequence[Input],
    input_range: InputRange | None,
    input_unit: str,
    columns: Sequence[str],
    sample_rate: int = 0,
) -> tuple[Input, ...]:
    """Set the first input's range, unit, columns and sample rate. Raise `ConfigError` if one does not fit."""
    first = inputs[0]
    if columns and (len(inputs) > 1 or not first.takes_columns(columns)):
        raise ConfigError(
            f"--columns (length {len(columns)}) does not match the model's input shapes: "
            f"{', '.join(str(model_input.shape) for model_input in inputs)}. The model must have a single input, with "
            "one distinct name per value"
        )
    if not (isinstance(sample_rate, Integral) and 0 <= sample_rate <= MAX_SAMPLE_RATE):
        raise ConfigError(f"`sample_rate` must be an int of at most {MAX_SAMPLE_RATE:,} Hz, not {sample_rate!r}")
    if sample_rate:
        first = replace(first, sample_rate=int(sample_rate))
    if input_range is not None:
        ends = _parse_input_range(input_range)
        if len(ends.black) > 1 and not ends.fits(first.shape):
            raise ConfigError(
                f"--input-range has {len(ends.black)} channels, but the model's input has the shape {first.shape}. "
                "Pass one number for each end"
            )
        first = replace(first, range=ends.range, pixels=ends if len(ends.black) > 1 else None, infers_pixels=False)
    described = replace(first, unit=input_unit[:100] or first.unit, columns=tuple(columns) or first.columns)
    return described, *inputs[1:]


def describe_model(
    card: ModelCard,
    input_range: InputRange | None,
    class_names: Sequence[str],
    columns: Sequence[str] = (),
    sample_rate: int = 0,
) -> ModelCard:
    """Return the card of a built model with the range, class names, columns and sample rate that the user gives.

    Raises:
        ConfigError: one of them does not fit the model.
    """
    if columns or sample_rate:
        if card.series or not card.inputs:
            raise ConfigError(f"model {card.name} takes no tables or recordings. Omit --columns and --sample-rate")
        card = replace(card, inputs=describe_input(card.inputs, None, "", columns, sample_rate))
    if input_range is not None:
        inputs = card.inputs and describe_input(card.inputs, input_range, "", ())
        # An imported model's range is fixed, because only the import can check it against the original's quantization.
        is_fixed = card.is_imported and card.inputs[0].range and inputs != card.inputs
        if not inputs or is_fixed:
            raise ConfigError(f"the input range of model {card.name} cannot change. Omit it, or build the model again")
        card = replace(card, inputs=inputs)
    if class_names and card.objects:
        # A label file may start with an extra line for the background, so compare only the last names.
        if not card.objects.names or tuple(class_names[-card.objects.classes :]) != card.objects.names:
            raise ConfigError(
                f"the class names of object detector {card.name} cannot change. Omit them, or build the model again"
            )
    elif class_names:
        check_names(card.name, class_names, card.classes)
        card = card.with_class_names(class_names)
        card.check_readable()
    return card


def scaled_on_device(built: BuiltModel) -> BuiltModel:
    """Return an autoencoder whose input each device standardizes. Only the card changes.

    Raises:
        ConfigError: the model cannot reconstruct standardized values.
    """
    card = built.card
    first = built.card.inputs[0]
    problem = f"devices cannot standardize the input of model {card.name}"
    if not card.is_detector or first.dtype != FLOAT32 or first.std or first.scaling is Scaling.RAW:
        raise ConfigError(f"{problem}. That needs an autoencoder of measured values that does not scale them itself")
    with Model(built.data, card) as model:
        if model.infer(_random_examples(card)).min() >= 0:
            raise ConfigError(f"{problem}: it cannot return negative values. Remove the activation of its last layer")
    return replace(built, card=replace(card, inputs=(replace(first, scaling=Scaling.DEVICE),), origin=None))


def with_default_scaling(built: BuiltModel) -> BuiltModel:
    """Apply `scaled_on_device` to an untrained autoencoder of rows or windows. Return any other model unchanged.

    A trained model still expects the unscaled values that it was trained on.
    """
    card = built.card
    is_unscaled = card.inputs[0].scaling is Scaling.NONE and len(card.inputs[0].shape) <= 2
    if card.task is Task.RECONSTRUCTION and is_unscaled and not has_trained_layers(built.data, card):
        with suppress(ConfigError):
            return scaled_on_device(built)
    return built


def scaling_advice(card: ModelCard) -> str:
    """Return a note for a possible detector of rows or windows that lacks `scaled_on_device`; else an empty string."""
    if not card.is_detector or card.scales_on_device:
        return ""
    first = card.inputs[0]
    remedy = "For a detector, use `fleetfed model build --standardize device`"
    if first.std:
        return f"the fleet's statistics hide faults if machines differ. {remedy}"
    if len(first.shape) > 2 or first.scaling is Scaling.RAW:
        return ""
    return f"model {card.name} takes raw values, which hide faults if machines or channels differ in size. {remedy}"


def with_base(card: ModelCard, data: bytes, *, size: int, inputs: tuple[str, ...]) -> ModelCard:
    """Return the card of a file whose frozen base has its own signature. See `Features` for the arguments."""
    from fleetfed.models.assembly.signature_hash import signature_hash

    features = Features(size=size, inputs=inputs, sha256=signature_hash(data, "base"))
    return replace(card, features=features, signatures=tuple(sorted(TRAINABLE_SIGNATURES + BASE_SIGNATURES)))


def assemble(
    data: bytes, card: ModelCard, weights: NDArray[np.float32], frozen: str, x: Array | None = None
) -> BuiltModel:
    """Replace a file's sentinels by its weights, and pack its frozen weights.

    Args:
        data, card: the file with sentinels, and its card.
        weights: the flat vector of weights.
        frozen: the data type of frozen weights.
        x: examples on which a packed file is compared with the exact file; None to use random examples.

    Raises:
        ConfigError: devices could not read the card, or packing changes the output too much.
    """
    from fleetfed.models.assembly.frozen import pack_constants

    card.check_readable()
    exact = _with_weights(data, card, weights)
    if frozen == "float32":
        return exact
    data, slots = pack_constants(data, card.tensors, frozen)
    card = replace(card, **file_fields(data, slots))
    if card.features is not None:
        card = with_base(card, data, size=card.features.size, inputs=card.features.inputs)
    packed = _with_weights(data, card, weights)
    verify_equal(
        exact, packed, _random_examples(card) if x is None else x, operation=f"storing frozen weights as {frozen}"
    )
    return packed


def verify_equal(exact: BuiltModel, packed: BuiltModel, x: Array, *, operation: str) -> None:
    """Compare the outputs of a model's exact file and its lower-precision file.

    Raises:
        ConfigError: the outputs differ too much.
    """
    with Model(exact.data, exact.card) as first, Model(packed.data, packed.card) as second:
        expected = first.infer(x)
        actual = second.infer(x)
    error = max(distance(part_of(actual, output.name), part_of(expected, output.name)) for output in exact.card.outputs)
    if not error < _MAX_PACKING_RELATIVE_ERROR:
        raise ConfigError(
            f"model {exact.card.name}: {operation} changes the output by {error:.0%}, "
            f"but the limit is {_MAX_PACKING_RELATIVE_ERROR:.0%}; store "
            "the frozen weights in a larger type"
        )


def _random_examples(card: ModelCard) -> Array:
    rng = np.random.default_rng(0)
    x = as_examples(
        card,
        [rng.normal(size=(card.batch, *model_input.shape)).astype(model_input.dtype) for model_input in card.inputs],
    )
    if (raw := card.inputs[0]).std:
        x = (x * raw.std + raw.mean).astype(x.dtype)
    return x


def _with_weights(data: bytes, card: ModelCard, weights: NDArray[np.float32]) -> BuiltModel:
    patched = bytearray(data)
    write_weights(patched, card.table, weights)
    return BuiltModel(data=bytes(patched), card=card)
