"""Turn a Python value, such as ``(x, y)``, a data frame or a dict of tensors, into examples."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import input_lists
from fleetfed.shared.data.formats.columns import in_model_order
from fleetfed.shared.data.formats.named_arrays import from_batch, with_configured_names
from fleetfed.shared.data.formats.python import torch_data
from fleetfed.shared.data.splitting.places import PlacedArrays
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array, by_position


def column_names(value: object) -> tuple[str, ...]:
    """Return the column names of ``x`` or of a pair ``(x, y)``, if ``x`` is a data frame; else nothing."""
    if isinstance(value, tuple) and value:
        value = value[0]
    names = tuple(getattr(value, "columns", ()))
    if all(isinstance(name, str) for name in names):
        return names
    return ()


def as_examples(value: Any, config: DataConfig, targets: Targets, where: str) -> Examples:
    """Return a function's result in the form of data read from a file."""
    x, y, w = _as_triple(value)
    x = torch_data.from_tensor(x)
    if y is not None:
        x = input_lists.by_input(x, y, targets.card, is_batch=bool(config.function))
    if isinstance(x, np.ndarray) and x.dtype.names:
        x = {name: x[name] for name in x.dtype.names}
    has_named_inputs = isinstance(x, Mapping)
    is_unlabeled_array = isinstance(x, np.ndarray) and not targets.needed
    is_complete = has_named_inputs or y is not None or is_unlabeled_array
    if isinstance(x, tuple) or not is_complete:
        raise DataError(DataProblem.UNREADABLE, f"{where}: expected a pair (x, y), got {type(value).__name__}")
    if columns := column_names(value):
        card = targets.card
        # `fleetfed.partition` drops a frame's names, so a program that trains a new model cannot be asked for them.
        if card and not (config.function or card.has_fixed_inputs):
            card = replace(card, has_strict_inputs=False)
        order = in_model_order(columns, card, where, processed=bool(config.processing))
        columns = tuple(columns[index] for index in order)
        x = x[list(columns)]
    try:
        inputs = x if has_named_inputs else {config.x: x}
        if targets.objects and y is None:
            inputs = dict(inputs)
            y = inputs.pop(config.y, None)
        arrays = {str(name): _as_array(part) for name, part in inputs.items()}
        examples = first_length(arrays.values())
        numeric_inputs = {name: part for name, part in arrays.items() if part.dtype.kind != "U"}
        # Without a model, any key may name an input. So the search by name below is only for targets and weights.
        keeps_all_inputs = y is not None and targets.card is None and len(numeric_inputs) > 1
        if keeps_all_inputs:
            arrays = {config.x: next(iter(numeric_inputs.values()))}
        has_boxes = y is not None and (targets.objects or (not targets.needed and box_rows.is_ragged(y, examples)))
        if has_boxes and not box_rows.are_cells(y, targets.objects):
            y = box_rows.stack(y, where)
        for stem, values in ((config.y, y), (config.sample_weight, w)):
            arrays |= _named_parts(stem, by_position(values, examples, len(targets.outputs)))
    except ValueError as error:
        message = f"{where}: x or y is not an array ({error}); all examples must have the same shape"
        raise DataError(DataProblem.UNREADABLE, message) from error
    if has_named_inputs:
        arrays = with_configured_names(arrays, config, targets)
    found = from_batch(arrays, config, targets, where)
    places = value.places if isinstance(value, PlacedArrays) else found.places
    return replace(found, inputs=numeric_inputs if keeps_all_inputs else found.inputs, columns=columns, places=places)


def _as_triple(value: Any) -> tuple[Any, Any, Any]:
    """Return the inputs, targets and sample weights in a function's result; None for a missing part."""
    if isinstance(value, tuple) and len(value) == 3:
        return value
    if isinstance(value, tuple) and len(value) == 2:
        return value[0], value[1], None
    return value, None, None


def first_length(arrays: Iterable[Array]) -> int:
    """Return the number of examples in arrays that have not been checked yet."""
    for array in arrays:
        if array.ndim:
            return len(array)
    return 0


def _as_array(value: Any) -> Array:
    """Return an array in which a missing number is NaN and not None."""
    array = np.asarray(torch_data.from_tensor(value))
    if array.dtype == object and any(item is None for item in array.flat):
        with suppress(ValueError, TypeError):
            return array.astype(np.float32)
    return array


def _named_parts(stem: str, value: Any) -> dict[str, Array]:
    """Return targets or sample weights under the names that they have in an ``.npz``."""
    if isinstance(value, np.ndarray) and value.dtype.names:
        value = {name: value[name] for name in value.dtype.names}
    if isinstance(value, Mapping):
        return {f"{stem}_{name}": _as_array(part) for name, part in value.items() if part is not None}
    return {} if value is None else {stem: _as_array(value)}
