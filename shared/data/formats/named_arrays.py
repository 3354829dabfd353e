"""Find the inputs, targets and sample weights among arrays that are named as in an ``.npz`` file."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, TypeVar

from fleetfed.shared.data.config import SAMPLE_WEIGHT_NAME, DataConfig
from fleetfed.shared.data.examples import Examples, length_of
from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.fitting.tokens import TOKENS_INPUT_NAME
from fleetfed.shared.data.formats import input_lists
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.names import find_name, first_names, name_key
from fleetfed.shared.data.splitting.places import PLACES_ARRAY_NAME, of_stored
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array, join, output_named
from fleetfed.shared.system import progress

_Batch = TypeVar("_Batch")
_COMMON_LABEL_KEYS: Final = ("labels", "label", "targets", "target")
"""The usual names of the targets in the batches of PyTorch and Hugging Face."""


def usable_batches(batches: Iterable[Examples], intake: Intake, targets: Targets) -> Iterator[Examples]:
    """Give each array its role, in batches that have all their arrays among the ``inputs``. Skip unusable ones."""

    def convert(batch: Examples) -> Examples:
        config, arrays = intake.config, batch.inputs
        if targets.objects and config.y in arrays and not box_rows.are_cells(arrays[config.y], targets.objects):
            arrays = arrays | {config.y: box_rows.stack(arrays[config.y], intake.where)}
        examples = from_batch(with_configured_names(arrays, config, targets), config, targets, intake.where)
        return replace(examples, columns=batch.columns, origins=batch.origins, places=batch.places)

    return filter(None, convert_each(batches, convert, intake))


def convert_each(
    batches: Iterable[_Batch], convert: Callable[[_Batch], Examples], intake: Intake
) -> Iterator[Examples | None]:
    """Yield the examples of each batch, or None if it is empty or skipped as unusable."""
    count = 0
    for batch in batches:
        progress.advance()
        try:
            examples = convert(batch)
            count = examples.count(intake.where)
            parts = (*examples.inputs.values(), examples.labels, examples.w)
            if count and not all(part is None or part.size for part in parts):
                raise DataError(DataProblem.UNREADABLE, f"{intake.where}: an example has no values")
        except DataError as error:
            # If the size of an unusable batch is unknown, assume that it equals the previous batch's.
            intake.skip(error, count or 1)
            yield None
        else:
            intake.largest_batch = max(intake.largest_batch, count)
            yield examples.map(objects_as_text) if count else None


def from_batch(arrays: dict[str, Array], config: DataConfig, targets: Targets, where: str) -> Examples:
    """Like `from_arrays`, for arrays in memory. It raises `DataError`."""
    try:
        return from_arrays(where, list(arrays), arrays.__getitem__, config, targets)
    except ConfigError as error:
        raise DataError(DataProblem.UNREADABLE, str(error)) from error


def with_configured_names(arrays: dict[str, Array], config: DataConfig, targets: Targets) -> dict[str, Array]:
    """Rename the arrays of a batch such as ``{"image": ..., "label": ...}``, and drop unused text arrays."""
    non_inputs = {}
    inputs = {}
    for name, part in arrays.items():
        if _has_stem(name, config.y) or _has_stem(name, config.sample_weight):
            non_inputs[name] = part
        else:
            inputs[name] = part
    expected = {config.x}
    if targets.card:
        expected.update(model_input.name for model_input in targets.card.inputs)

    if not any(_has_stem(name, config.y) for name in non_inputs):
        for name in _COMMON_LABEL_KEYS:
            if name in inputs and name not in expected:
                non_inputs[config.y] = inputs.pop(name)
                break
    usable = {name: part for name, part in inputs.items() if part.dtype.kind != "U" or name in expected}
    if usable:
        inputs = usable
    if len(inputs) == 1 and expected.isdisjoint(inputs):
        (single_input,) = inputs.values()
        inputs = {config.x: single_input}
    return inputs | non_inputs


def _has_stem(name: str, stem: str) -> bool:
    """Return whether a name is ``stem`` or ``stem_<output>``, ignoring case."""
    return f"{name_key(name)}_".startswith(f"{name_key(stem)}_")


def from_arrays(
    where: str, names: Sequence[str], get: Callable[[str], Array], config: DataConfig, targets: Targets
) -> Examples:
    """Find the inputs, targets and sample weights among named arrays; ``get`` reads one by its name.

    Raises:
        ConfigError: a required array is missing.
    """
    places = get(PLACES_ARRAY_NAME) if PLACES_ARRAY_NAME in names else None
    names = [name for name in names if name != PLACES_ARRAY_NAME]
    y = _arrays_with_stem(names, config.y)
    w = _arrays_with_stem(names, config.sample_weight)
    if targets.is_multi_output and targets.outputs and (y or targets.needed):
        y_by_output = _by_output(y, targets, where)
        w = _by_output(w, targets, where)
        y = {}
        for output in targets.outputs:
            y[output.name] = y_by_output.get(output.name) or _target_name(where, names, output.name, config, targets)
    elif "" in y or (len(y) == 1 and targets.card is not None):
        y = {"": y[min(y)]}
    elif targets.card is not None:
        y = {}
    others = []
    if y or TOKENS_INPUT_NAME in names:
        used_names = {*y.values(), *w.values()}
        others = [name for name in names if name not in used_names]
    inputs = _input_names(where, names, config, targets, others)
    if not y and targets.needed:
        raise _missing_array_error(where, names, config.y, "set `y` to the name of the label array")
    if not w and config.sample_weight != SAMPLE_WEIGHT_NAME:
        raise _missing_array_error(
            where, names, config.sample_weight, "set `sample_weight` to the name of the weight array"
        )
    if "" in w and len(w) > 1:
        raise ConfigError(f"{where}: {first_names(list(w.values()))} overlap; provide one array, or one per output")
    x = {input_name: get(name) for input_name, name in inputs.items()}
    if places is not None and (places.shape != (length_of(x, where),) or places.size):
        places = of_stored(places)
        if places is None or places.shape != (length_of(x, where),):
            raise ConfigError(f"{where}: the array {PLACES_ARRAY_NAME} does not match the examples. Remove it")
    return Examples(x, _read_by_output(y, get, where), w=_read_by_output(w, get, where), places=places)


def _arrays_with_stem(names: Sequence[str], stem: str) -> dict[str, str]:
    """Map each output to the array name ``stem_<output>``. The array named just ``stem`` gets the key ""."""
    by_output = {name.removeprefix(f"{stem}_"): name for name in names if name.startswith(f"{stem}_")}
    if plain := _find_name(names, stem):
        by_output[""] = plain
    return by_output


def _by_output(arrays: dict[str, str], targets: Targets, where: str) -> dict[str, str]:
    """Key the arrays by the output names in the card. A list may omit the outputs that take no target."""
    assert targets.card is not None
    positions = [int(key) for key in arrays if key.isdecimal()]
    length = max(positions, default=-1) + 1
    listed = targets.card.outputs if length > len(targets.outputs) else targets.outputs
    outputs = [output.name for output in listed]
    if length > len(outputs) and str(length - 1) not in outputs:
        raise ConfigError(f"{where}: found a list of {length} arrays; provide one for each of {first_names(outputs)}")
    return {output_named(key, outputs): name for key, name in arrays.items()}


def _read_by_output(names: dict[str, str], get: Callable[[str], Array], where: str) -> Array | None:
    if not names:
        return None
    if "" in names:
        return get(names[""])
    parts = {name: get(name) for name in names.values()}
    length_of(parts, where)
    return join({output_name: objects_as_text(parts[name]) for output_name, name in names.items()})


def objects_as_text(values: Array) -> Array:
    """Convert an object array, which is how pandas stores text, to strings. Return any other array unchanged."""
    return values.astype(str) if values.dtype.hasobject else values


def _target_name(where: str, names: Sequence[str], output: str, config: DataConfig, targets: Targets) -> str:
    name = _find_name(names, f"{config.y}_{output}")
    if name is None and len(targets.outputs) == 1:
        name = _find_name(names, config.y)
    if name is None:
        expected_names = first_names([f"{config.y}_{model_output.name}" for model_output in targets.outputs])
        raise _missing_array_error(
            where, names, f"{config.y}_{output}", f"provide one array for each model output: {expected_names}"
        )
    return name


def _input_names(
    where: str, names: Sequence[str], config: DataConfig, targets: Targets, others: Sequence[str]
) -> dict[str, str]:
    """Return the name of each input's array, by the input's name. ``others`` names all but targets and weights."""
    if targets.card is not None and (by_position := input_lists.keys_by_name(others, targets.card, where)):
        return by_position
    inputs = () if targets.card is None or len(targets.card.inputs) == 1 else targets.card.inputs
    array_names = {}
    for model_input in inputs:
        name = _find_name(names, model_input.name)
        if name is None:
            remedy = (
                f"provide one array for each model input: {first_names([other_input.name for other_input in inputs])}"
            )
            raise _missing_array_error(where, names, model_input.name, remedy)
        array_names[model_input.name] = name
    if array_names:
        return array_names
    if x := _find_name(names, config.x):
        return {"x": x}
    if targets.card is None and len(others) > 1:
        # These may be the inputs of a model that is not known yet.
        return {name: name for name in others}
    raise _missing_array_error(where, names, config.x, "set `x` to the name of the input array")


def _find_name(names: Sequence[str], name: str) -> str | None:
    if name in names:
        return name
    matches = find_name(name, names)
    return names[matches[0]] if len(matches) == 1 else None


def _missing_array_error(where: str, names: Sequence[str], name: str, remedy: str) -> ConfigError:
    return ConfigError(f"{where}: there is no array {name!r} (found {first_names(sorted(names))}); {remedy}")
