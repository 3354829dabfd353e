"""Determine a model's loss, its task and the per-example score.

The loss is the one that the model was compiled with, or the argument ``loss``. The task follows from it:

- A cross-entropy over classes: classification. Targets are class indices, even if the loss expects one-hot.
- A binary cross-entropy or a hinge loss: classification into two classes for a single output, else several labels.
- Any other loss of Keras: regression. Targets have the shape of the output.
- A model with one input whose output has the input's shape (of more than one value), and that is trained by a binary
  cross-entropy or as a regression, is an autoencoder: its target is the input. For a model that predicts something else
  of the same shape, set ``task="regression"``.

A model that was not compiled, or with a loss that is not Keras's own, is a classifier if it ends in a softmax or a
sigmoid, and so is one that ends in a softmax in any case. No other task is inferred.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import StrEnum
from typing import Any

import keras

from fleetfed.models.builder import custom_loss
from fleetfed.models.builder.objective import Objective
from fleetfed.models.builder.problems import CannotBuildError, Problem
from fleetfed.shared.model.card import Task

Tensor = Any

_NUMBERED = frozenset({"sparse_categorical_crossentropy", "sparse_categorical_focal_crossentropy"})
_ONE_HOT = frozenset({"categorical_crossentropy", "categorical_focal_crossentropy", "categorical_hinge"})
_BINARY = frozenset({"binary_crossentropy", "binary_focal_crossentropy", "hinge", "squared_hinge"})
_NUMERIC = frozenset(
    {
        "cosine_similarity",
        "huber",
        "kl_divergence",
        "log_cosh",
        "mean_absolute_error",
        "mean_absolute_percentage_error",
        "mean_squared_error",
        "mean_squared_logarithmic_error",
        "poisson",
    }
)
_SCORES = frozenset(
    {
        *("Add", "AddV2", "BatchMatMulV2", "BiasAdd", "Conv2D", "Einsum", "MatMul"),
        *("Elu", "LeakyRelu", "Relu", "Relu6", "Selu", "Tanh"),
    }
)
"""Operations whose results are no probabilities."""
_PASSING = frozenset({"Identity", "Reshape", "Squeeze", "ExpandDims", "Cast"})


class Ending(StrEnum):
    """The last operation of a model's output."""

    SOFTMAX = "softmax"
    SIGMOID = "sigmoid"
    SCORES = "scores"
    OTHER = "other"


def ending_of(output: Tensor) -> Ending:
    """Identify the last operation before a traced output."""
    operation = output.op
    while operation.type in _PASSING:
        operation = operation.inputs[0].op
    if operation.type in ("Softmax", "Sigmoid"):
        return Ending(operation.type.lower())
    return Ending.SCORES if operation.type in _SCORES else Ending.OTHER


def choose_objective(
    model: keras.Model,
    *,
    input_shapes: Sequence[tuple[int, ...]],
    output_shape: tuple[int, ...],
    ending: Ending,
    loss: Any = None,
    task: str = "",
) -> Objective:
    """Decide what a model learns; see the module docstring for the rules.

    Args:
        model: compiled or not.
        input_shapes: the shapes of one example's inputs.
        output_shape: the shape of one example's output.
        ending: how the output is made.
        loss: a Keras loss, its name, or a function of targets and outputs; the model's own where None.
        task: a `Task`, if the loss does not determine it.

    Raises:
        CannotBuildError: the loss or the task is not known, or they do not fit the model's output.
    """
    if loss is None:
        _check_training(model)
    given = loss if loss is not None else _compiled_loss(model)
    if given is None:
        given = _loss_of_ending(model, ending, output_shape, input_shapes)
    function, name, options = _read_loss(model, given, output_shape)
    same = len(input_shapes) == 1 and input_shapes[0] == output_shape and math.prod(output_shape) > 1
    chosen = _task(model, name, task, output_shape, ending, same)
    classes = 0
    if chosen in (Task.CLASSIFICATION, Task.MULTI_LABEL):
        if not output_shape:
            raise _problem(model, "the classifier's output has no class axis", "end the model with a Dense layer")
        classes = max(output_shape[-1], 2) if chosen is Task.CLASSIFICATION else output_shape[-1]
        _check_ending(model, name, options, ending, output_shape[-1])
    targets = {Task.CLASSIFICATION: output_shape[:-1], Task.RECONSTRUCTION: None}
    objective = Objective(
        task=chosen,
        loss=name[:100],
        classes=classes,
        probabilities=bool(classes) and ending is not Ending.SCORES and not options.get("from_logits", False),
        target_shape=targets.get(chosen, output_shape),
        one_hot=name not in _NUMBERED,
        function=function,
    )
    known = _NUMBERED | _ONE_HOT | _BINARY | _NUMERIC
    return objective if name in known else custom_loss.fitted(objective, model.name, output_shape)


def _problem(model: keras.Model, what: str, instead: str) -> CannotBuildError:
    return CannotBuildError(model.name, [Problem(what, instead)])


def _check_training(model: keras.Model) -> None:
    """Reject a model with custom training logic, which devices would not run."""
    for method in ("train_step", "compute_loss"):
        if getattr(type(model), method) is not getattr(keras.Model, method):
            what = f"the model has a custom {method}, which devices cannot run"
            raise _problem(model, what, "specify the loss that devices should minimize, for example --loss mse")


def _compiled_loss(model: keras.Model) -> Any:
    loss = getattr(model, "loss", None) if getattr(model, "compiled", False) else None
    while isinstance(loss, (list, tuple, dict)) and len(loss) == 1:
        loss = next(iter(loss.values() if isinstance(loss, dict) else loss))
    return loss


def _loss_of_ending(
    model: keras.Model, ending: Ending, output_shape: tuple[int, ...], input_shapes: Sequence[tuple[int, ...]]
) -> str:
    if ending is Ending.SOFTMAX:
        return "sparse_categorical_crossentropy"
    if ending is Ending.SIGMOID and output_shape not in input_shapes:
        return "binary_crossentropy"
    raise _problem(
        model,
        "the model was not compiled, and its task cannot be inferred from its output",
        "compile the model, or specify a loss. Use --loss mse for regression, or --loss "
        "sparse_categorical_crossentropy for a classifier that ends in a softmax. In Python, pass loss='mse', or "
        "loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True) for a classifier without a softmax",
    )


def _read_loss(model: keras.Model, given: Any, output_shape: tuple[int, ...]) -> tuple[Any, str, dict[str, Any]]:
    """Return the function of targets and outputs, its canonical name and its options."""
    if given in ("crossentropy", "ce"):
        given = "sparse_categorical_crossentropy" if output_shape[-1:] != (1,) else "binary_crossentropy"
    try:
        loss = keras.losses.get(given)
    except (ValueError, TypeError):
        raise _problem(model, f"unknown loss {given!r}", "use the name of a Keras loss, such as mse") from None
    if isinstance(loss, keras.losses.Loss):
        function = getattr(loss, "fn", None)
        return loss.call, getattr(function, "__name__", loss.name), dict(getattr(loss, "_fn_kwargs", {}))
    return loss, getattr(loss, "__name__", type(loss).__name__), {}


def _task(model: keras.Model, loss: str, asked: str, output_shape: tuple[int, ...], ending: Ending, same: bool) -> Task:
    if asked:
        if asked not in list(Task):
            raise _problem(model, f"unknown task {asked!r}", f"use one of {', '.join(Task)}")
        if asked == Task.RECONSTRUCTION and not same:
            raise _problem(
                model,
                "reconstruction requires an output with the same shape as the input",
                "omit --task (task= in Python)",
            )
        return Task(asked)
    if loss in _NUMBERED | _ONE_HOT:
        return Task.CLASSIFICATION
    if loss in _BINARY | _NUMERIC and same and ending is not Ending.SOFTMAX:
        return Task.RECONSTRUCTION
    if ending is Ending.SOFTMAX:
        return Task.CLASSIFICATION
    if loss in _BINARY or (loss not in _NUMERIC and ending is Ending.SIGMOID and not same):
        return Task.CLASSIFICATION if output_shape[-1:] == (1,) else Task.MULTI_LABEL
    if loss in _NUMERIC:
        return Task.REGRESSION
    raise _problem(
        model,
        f"the task cannot be inferred from the loss {loss}",
        f"set --task (task= in Python) to one of {', '.join(Task)}",
    )


def _check_ending(model: keras.Model, loss: str, options: dict[str, Any], ending: Ending, scores: int) -> None:
    """Reject setups that Keras silently trains badly, above all a loss that misinterprets the output."""
    if ending is Ending.SOFTMAX and scores == 1:
        raise _problem(
            model,
            "a softmax over a single output is always 1",
            "end the model with a sigmoid, or use one output per class",
        )
    if loss not in _NUMBERED | _ONE_HOT | _BINARY or "hinge" in loss:
        return
    logits = options.get("from_logits", False)
    if logits and ending in (Ending.SOFTMAX, Ending.SIGMOID):
        raise _problem(model, f"{loss} expects logits, but the model ends in a {ending}", "set from_logits=False")
    if not logits and ending is Ending.SCORES:
        raise _problem(
            model,
            f"{loss} expects probabilities, but the model ends in neither a softmax nor a sigmoid",
            "set from_logits=True on the loss, or end the model with a softmax (one output per class) or a sigmoid",
        )
