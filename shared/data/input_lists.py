"""Tell a list with one array per input, as Keras's ``fit`` takes it, from a list with one array per example."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Sized
from typing import Any, TypeGuard

from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import MAX_INPUTS, ModelCard


def by_input(x: Any, y: Any, card: ModelCard | None, *, is_batch: bool = False) -> Any:
    """Convert a list with one array per input to a dict with the keys "0", "1" and so on. Pass anything else through.

    Args:
        x: The inputs. A list or tuple of arrays of shape (n, ...) is converted.
        y: The targets, or None. Their length decides if there is no model yet.
        card: The model's card, if there is one.
        is_batch: Whether a data function returned this. Without a model, k arrays with k targets may be k inputs and
            outputs, or k sequences with a target for each step. Only a batch is likely to have so few examples.
    """
    if not _is_list_of_arrays(x):
        return x
    inputs = card.inputs if card else ()
    is_one_wrapped_array = len(inputs) == len(x) == 1 and tuple(x[0].shape[1:]) == inputs[0].shape
    has_row_per_target = _has_row_per_target(x, y, prefers_sequences=is_batch or len(inputs) == 1)
    if len(inputs) > 1 or is_one_wrapped_array or has_row_per_target:
        return {str(index): part for index, part in enumerate(x)}
    return x


def keys_by_name(keys: Collection[str], card: ModelCard, where: str) -> dict[str, str]:
    """Map the names of a model's inputs to the keys from `by_input`. The result is empty if these are other keys.

    Raises:
        DataError: The list has more or fewer arrays than the model has inputs.
    """
    positions = [str(index) for index in range(len(keys))]
    names = [model_input.name for model_input in card.inputs]
    if not keys or set(keys) != set(positions) or set(keys) == set(names):
        return {}
    if len(positions) != len(names):
        raise DataError(
            DataProblem.UNFIT,
            f"{where}: x is a list of length {len(positions)}, expected one array for each input: {', '.join(names)}",
        )
    return dict(zip(names, positions, strict=True))


def _is_list_of_arrays(value: Any) -> TypeGuard[Sequence[Any]]:
    return isinstance(value, list | tuple) and bool(value) and all(len(getattr(part, "shape", ())) for part in value)


def _has_row_per_target(x: Sequence[Any], y: Any, *, prefers_sequences: bool) -> bool:
    """Return whether each array has a row for each target, and the list is not more likely one of examples."""
    if len(x) > MAX_INPUTS or not isinstance(y, Sized):
        return False
    if isinstance(y, Mapping):
        outputs = list(y.values())
    elif _is_list_of_arrays(y):
        if len(y) == len(x) and (prefers_sequences or len(x) == 1):
            return False
        outputs = list(y)
    else:
        is_square = len(y) == len(x) and len({tuple(part.shape[1:]) for part in x}) == 1
        if is_square:
            return False
        outputs = [y]
    return len({len(part) for part in (*x, *outputs) if isinstance(part, Sized)}) == 1
