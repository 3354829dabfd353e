"""Check sample weights, and fit them to a model's losses."""

from __future__ import annotations

import numpy as np

from fleetfed.shared.data.names import first_names
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array, ExamplesError, check_finite, examples_passing, join, reshape_examples
from fleetfed.shared.model.card import ModelCard, Output, weight_feeds


def fit_weights(w: Array | None, card: ModelCard | None, where: str) -> Array | None:
    """Return sample weights as `Model` takes them.

    Args:
        w: one weight per example, or per step of an example; a structured array for weights by output; or None.
        card: the model's card. Without one, the weights are returned unchanged.
        where: the source of the weights, for messages.

    Raises:
        DataError: a weight is negative or not finite, or the shape fits no loss.
    """
    if w is None or card is None:
        return w
    where = f"{where}: sample weights"
    outputs = {output.name: output for output in weight_feeds(card.outputs).values()}
    if not w.dtype.names:
        return _fit(w, list(outputs.values()), where)
    unknown = [name for name in w.dtype.names if name not in outputs]
    if unknown:
        remedy = f"use the names {first_names(list(outputs))}" if len(outputs) > 1 else "provide a single array"
        raise DataError(DataProblem.UNFIT, f"{where}: the model has no output {unknown[0]!r} with a target; {remedy}")
    return join({name: _fit(w[name], [outputs[name]], f"{where} of {name}") for name in w.dtype.names})


def _fit(w: Array, outputs: list[Output], where: str) -> Array:
    is_valid = examples_passing(check_finite(w, where), lambda block: block >= 0)
    if not is_valid.all():
        message = f"{where}: example {int(np.argmin(is_valid)) + 1} has a negative weight"
        raise ExamplesError(DataProblem.UNFIT, f"{message}; use 0 for an example that should not count", is_valid)
    steps = {output.steps for output in outputs}
    shapes: list[tuple[int, ...]] = [()]
    if len(steps) == 1 and () not in steps:
        shapes.extend(steps)
    for shape in shapes:
        reshaped = reshape_examples(w, shape)
        if reshaped is not None:
            return reshaped.astype(np.float32, copy=False)
    message = f"{where} have shape {w.shape[1:]} per example, expected {' or '.join(map(str, shapes))}"
    raise DataError(DataProblem.UNFIT, f"{message}; provide one weight for each value of the loss, or for each example")
