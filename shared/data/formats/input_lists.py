"""Tell a list with one array per input, as Keras's ``fit`` takes it, from a list with one array per example."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Sized
from typing import Any, TypeGuard

from fleetfed.shared.errors import ConfigError, DataError, DataProblem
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
    is_one_wrapped_array = len(inputs) == len(x) == 1 and _is_example_shape(x[0].shape[1:], inputs[0].shape)
    has_row_per_target = _has_row_per_target(x, y, prefers_sequences=is_batch or len(inputs) == 1)
    if len(inputs) > 1 or is_one_wrapped_array or has_row_per_target:
        return {str(index): part for index, part in enumerate(x)}
    return x


def by_input_without_model(x: Any, y: Any) -> Any:
    """Convert like `by_input`, for a result that no model will check. Only the shapes decide.

    Raises:
        ConfigError: The shapes fit both a list of inputs and a list of examples.
    """
    if not _is_list_of_arrays(x) or len(x) > MAX_INPUTS:
        return x
    may_be_inputs = len({len(part) for part in x}) == 1 and _fits_examples(y, len(x[0]))
    may_be_examples = len({tuple(part.shape) for part in x}) == 1 and _fits_examples(y, len(x))
    if may_be_inputs and may_be_examples:
        raise ConfigError(
            f"x is a list of {len(x)} arrays of shape {tuple(x[0].shape)}, which may be inputs or examples. "
            "For inputs, pass a dictionary by name. For examples, pass `np.stack(x)`. Or pass model=fleetfed.build(...)"
        )
    return {str(index): part for index, part in enumerate(x)} if may_be_inputs else x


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


def _is_example_shape(found: Sequence[int], expected: tuple[int, ...]) -> bool:
    """Return whether examples have the expected shape. They may omit the axis of a single channel."""
    return expected in (tuple(found), (*found, 1))


def _fits_examples(y: Any, examples: int) -> bool:
    """Return whether these can be the targets of so many examples, for one output or for several."""
    if y is None or (isinstance(y, Sized) and not isinstance(y, Mapping) and len(y) == examples):
        return True
    outputs = list(y.values()) if isinstance(y, Mapping) else y
    return isinstance(outputs, list | tuple) and all(
        isinstance(part, Sized) and len(part) == examples for part in outputs
    )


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
