"""Determine the loss and the task of each of a model's outputs.

The loss is the one that the model was compiled with, or the argument ``loss``. A model without one is a classifier if
it ends in a softmax or a sigmoid. The task follows from the loss, and from example targets if there are any:

- A cross-entropy over classes, or a softmax at the end: classification. Targets are class indices.
- A binary cross-entropy or a hinge loss: binary classification for a single score, otherwise multi-label.
- Any other loss of Keras, or targets with fractions: regression. Targets have the shape of the output.
- The objective ``forecast``: a regression whose targets are later rows of the input.
- A custom loss: targets are numbers in any shape.
- If an output has the shape of the only input and the data has no target for it, the model is an autoencoder.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import Any

import keras
import numpy as np

from fleetfed.models.assembly.names import targets_of
from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.models.builder import custom_loss
from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.masks import find_padding
from fleetfed.models.builder.objective import Head, Objective
from fleetfed.shared.model.arrays import identifier
from fleetfed.shared.model.card import Output, Task

Tensor = Any

_FORECAST_OBJECTIVE = "forecast"
_OBJECTIVE_NAMES = (*Task, _FORECAST_OBJECTIVE)
_SPARSE_LOSSES = frozenset({"sparse_categorical_crossentropy", "sparse_categorical_focal_crossentropy"})
_ONE_HOT_LOSSES = frozenset({"categorical_crossentropy", "categorical_focal_crossentropy", "categorical_hinge"})
_BINARY_LOSSES = frozenset({"binary_crossentropy", "binary_focal_crossentropy", "hinge", "squared_hinge"})
_REGRESSION_LOSSES = frozenset(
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
_KNOWN_LOSSES = _SPARSE_LOSSES | _ONE_HOT_LOSSES | _BINARY_LOSSES | _REGRESSION_LOSSES
_DISTANCE_LOSSES = frozenset({"huber", "log_cosh", "mean_absolute_error", "mean_squared_error"})
_CLASSIFIER_TASKS = (Task.CLASSIFICATION, Task.MULTI_LABEL)
_PRODUCT_OPERATIONS = frozenset({"BatchMatMulV2", "Conv2D", "Einsum", "MatMul"})
_SCORE_OPERATIONS = _PRODUCT_OPERATIONS | {
    "Add",
    "AddV2",
    "BiasAdd",
    "Elu",
    "LeakyRelu",
    "Relu",
    "Relu6",
    "Selu",
    "Tanh",
}
"""The results of these operations are not probabilities."""
_PASS_THROUGH_OPERATIONS = frozenset({"Identity", "Reshape", "Squeeze", "ExpandDims", "Cast"})


class FinalActivation(StrEnum):
    """The last operation of a model's output."""

    SOFTMAX = "softmax"
    SIGMOID = "sigmoid"
    SCORES = "scores"
    OTHER = "other"


def _last_operation(output: Tensor) -> Any:
    return _last_operation(output.op.inputs[0]) if output.op.type in _PASS_THROUGH_OPERATIONS else output.op


def _may_be_negative(output: Tensor) -> bool:
    operation = _last_operation(output)
    if operation.type in ("Add", "AddV2"):
        return any(_last_operation(operand).type in _PRODUCT_OPERATIONS for operand in operation.inputs)
    return operation.type in _SCORE_OPERATIONS - {"Relu", "Relu6"}


def is_linear(output: Tensor) -> bool:
    """Return whether a traced output ends without an activation, so that it can take any value."""
    return _may_be_negative(output) and _last_operation(output).type not in ("Elu", "LeakyRelu", "Selu", "Tanh")


def is_distance(output: Output) -> bool:
    """Return whether an output's loss depends only on the difference from its target."""
    return output.loss in _DISTANCE_LOSSES and not output.custom_loss


def final_activation_of(output: Tensor) -> FinalActivation:
    """Identify the last operation before a traced output."""
    operation = _last_operation(output)
    if operation.type in ("Softmax", "Sigmoid"):
        return FinalActivation(operation.type.lower())
    return FinalActivation.SCORES if operation.type in _SCORE_OPERATIONS else FinalActivation.OTHER


@dataclass(frozen=True, slots=True, kw_only=True)
class Hints:
    """What the user specifies in addition to the model; see `fleetfed.models.builder.build`."""

    loss: Any = None
    objective: str = ""
    y: Any = None
    target_shape: tuple[int, ...] | None = None
    std: Any = None
    """The standard deviations with which the output is scaled back, as an array that broadcasts to it."""


def choose_objective(interface: Interface, outputs: Mapping[str, Tensor], hints: Hints) -> Objective:
    """Decide what a model learns; see the module docstring for the rules.

    Args:
        interface: the model, compiled or not.
        outputs: the model's traced outputs, by name.
        hints: what the user specified.

    Raises:
        CannotBuildError: the loss or the task is not known, or they do not fit the model's output.
    """
    model = interface.model
    names = list(outputs)
    if hints.loss is None and type(model).train_step is not keras.Model.train_step:
        remedy = "move its loss into compute_loss or add_loss, or specify a loss, for example --loss mse"
        raise _build_error(model, "the model has a custom train_step, which devices cannot run", remedy)
    if hints.objective and hints.objective not in _OBJECTIVE_NAMES:
        raise _build_error(model, f"unknown objective {hints.objective!r}", f"use one of {', '.join(_OBJECTIVE_NAMES)}")
    if len(names) > 1 and (hints.objective or hints.target_shape):
        remedy = "omit them, and pass examples with --data (y= in Python)"
        raise _build_error(
            model, f"--objective and --target-shape apply to one output, but the model has {len(names)}", remedy
        )
    overridden = hints.loss is None and type(model).compute_loss is not keras.Model.compute_loss
    # The loss weights are read from a private attribute, because Keras's public get_compile_config() fails for a custom
    # loss without get_config().
    compiled = getattr(model, "_compile_loss", None)
    losses = _by_output(model, "loss", getattr(model, "loss", None) if hints.loss is None else hints.loss, names)
    weights = _by_output(model, "loss_weights", getattr(compiled, "_user_loss_weights", None), names)
    # Without any loss, a compiled model may still learn from what its layers pass to add_loss.
    infers_loss = not (overridden or any(losses) or (model.compiled and _adds_losses(interface)))
    heads = []
    for index, (name, tensor) in enumerate(outputs.items()):
        output = Output(name=name, shape=tuple(map(int, tensor.shape[1:])), task=Task.NONE, loss="")
        activation = final_activation_of(tensor)
        loss_spec = _infer_loss(interface, activation, output.shape) if infers_loss else losses[index]
        if loss_spec is None and not overridden:
            heads.append(Head(output=output))
            continue
        head, options = _read_loss(model, loss_spec, output, 1.0 if weights[index] is None else float(weights[index]))
        if head.output.loss == "poisson" and not (head.output.custom_loss or overridden) and _may_be_negative(tensor):
            description = "the loss poisson is NaN for a negative output, which the model's last layer can produce"
            raise _build_error(model, description, "end the model with the activation 'exponential' or 'softplus'")
        y = targets_of(hints.y, names, name)
        candidates = list(_candidates(interface, head, options, activation, replace(hints, y=y)))
        if overridden:
            head = candidates[0]
            head = replace(head, output=replace(head.output, loss="compute_loss", custom_loss=True))
            heads.append(replace(head, one_hot=head.one_hot and loss_spec is not None))
            continue
        head = custom_loss.fit_head(candidates, model.name)
        if hints.std is not None and is_distance(head.output):
            head = replace(head, function=partial(_standardized_loss, head.function, hints.std))
        padding = find_padding(interface, index)
        if padding and len(head.output.steps) >= padding.axes:
            head = replace(head, output=replace(head.output, padding=padding))
        heads.append(head)
    return Objective(interface, tuple(heads), overridden)


def _standardized_loss(loss: Any, std: Any, target: Tensor, output: Tensor) -> Tensor:
    """Return the loss in units of standard deviations. In raw units, training would ignore low-variance features."""
    scale = 1 / np.array(std)
    return loss(target * scale, output * scale)


def _build_error(model: keras.Model, description: str, remedy: str) -> CannotBuildError:
    return CannotBuildError(model.name, [Problem(description, remedy)])


def _adds_losses(interface: Interface) -> bool:
    interface.call(
        [np.zeros((2, *model_input.shape), model_input.dtype) for model_input in interface.inputs], training=False
    )
    # Each regularized weight also has an entry in `losses`.
    regularized_count = sum(weight.regularizer is not None for weight in interface.model.trainable_weights)
    return len(interface.model.losses) > regularized_count


def _by_output(model: keras.Model, argument: str, setting: Any, names: Sequence[str]) -> list[Any]:
    """Split an argument of ``compile`` into one entry per output; None for an output without an entry."""
    if isinstance(setting, Mapping) and "class_name" in setting:
        return [setting] * len(names)
    if isinstance(setting, Mapping) and len(names) > 1:
        entries = {identifier(key): value for key, value in setting.items()}
        if entries.keys() <= set(names):
            return [entries.get(name) for name in names]
    elif not isinstance(setting, Mapping | list | tuple):
        return [setting] * len(names)
    elif len(setting) == len(names):
        return list(setting.values() if isinstance(setting, Mapping) else setting)
    remedy = f"give one entry for each output: {', '.join(names)}"
    raise _build_error(model, f"the entries of `{argument}` do not match the model's outputs", remedy)


def _infer_loss(interface: Interface, activation: FinalActivation, shape: tuple[int, ...]) -> str:
    if activation is FinalActivation.SOFTMAX:
        return "sparse_categorical_crossentropy"
    if activation is FinalActivation.SIGMOID and all(model_input.shape != shape for model_input in interface.inputs):
        return "binary_crossentropy"
    raise _build_error(
        interface.model,
        "the model was not compiled, and its objective cannot be inferred from its output",
        "compile the model, or specify a loss. Use --loss mse for regression, or --loss "
        "sparse_categorical_crossentropy for a classifier that ends in a softmax. In Python, pass loss='mse', or "
        "loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True) for a classifier without a softmax",
    )


def _read_loss(model: keras.Model, loss_spec: Any, output: Output, weight: float) -> tuple[Head, dict[str, Any]]:
    """Return a head with this loss but without a task yet, and the options of the loss."""
    if loss_spec in ("crossentropy", "ce"):
        loss_spec = "sparse_categorical_crossentropy" if output.shape[-1:] != (1,) else "binary_crossentropy"
    try:
        loss = keras.losses.get(loss_spec)
    except (ValueError, TypeError):
        raise _build_error(model, f"unknown loss {loss_spec!r}", "use the name of a Keras loss, such as mse") from None
    function = getattr(loss, "fn", loss)
    name = getattr(function, "__name__", getattr(loss, "name", type(loss).__name__))
    if name == "ctc":
        remedy = "train this model with a custom trainer; see docs/how-to/trainers.md"
        raise _build_error(model, "TFLite cannot compute the CTC loss", remedy)
    custom = name not in _KNOWN_LOSSES or not getattr(function, "__module__", "").startswith("keras.")
    reduction = {None: "sum", "none": "sum"}.get(keras_reduction := getattr(loss, "reduction", "mean"), keras_reduction)
    head = Head(
        output=replace(output, loss=name[:100], custom_loss=custom),
        function=loss.call if isinstance(loss, keras.losses.Loss) else loss,
        weight=weight,
        reduction=reduction,
    )
    return head, loss.get_config() if isinstance(loss, keras.losses.Loss) and not custom else {}


def _candidates(
    interface: Interface, head: Head, options: dict[str, Any], activation: FinalActivation, hints: Hints
) -> Iterator[Head]:
    """Yield the head with each form of targets that its loss may take, the likeliest first."""
    model = interface.model
    output = head.output
    shape = head.output.shape
    if hints.objective == _FORECAST_OBJECTIVE:
        _check_forecaster(interface, output)
        yield replace(head, output=replace(output, task=Task.REGRESSION, forecasts=True))
        return
    matches_input = [model_input.shape for model_input in interface.inputs] == [shape] and math.prod(shape) > 1
    if hints.objective == Task.RECONSTRUCTION and not matches_input:
        remedy = "omit --objective (objective= in Python)"
        raise _build_error(model, "reconstruction requires an output with the same shape as the input", remedy)
    task = (
        Task(hints.objective)
        if hints.objective
        else _infer_task(output, activation, hints, matches_input=matches_input)
    )
    if task in _CLASSIFIER_TASKS:
        if not shape:
            raise _build_error(model, "the classifier's output has no class axis", "end the model with a Dense layer")
        _check_activation(model, output.loss, options, activation, shape[-1])
        classifier = replace(
            output,
            task=task,
            classes=max(shape[-1], 2) if task is Task.CLASSIFICATION else shape[-1],
            probabilities=activation is not FinalActivation.SCORES and not options.get("from_logits", False),
            ignore_class=options.get("ignore_class"),
        )
        takes_indices = output.loss in _SPARSE_LOSSES or (output.custom_loss and np.ndim(hints.y) == len(shape))
        for one_hot in (not takes_indices, takes_indices):
            yield replace(head, output=classifier, one_hot=one_hot)
        if hints.objective or not output.custom_loss:
            return
    may_autoencode = (
        matches_input and hints.y is None and not (hints.objective or hints.target_shape) and output.name == "y"
    )
    if task in (*_CLASSIFIER_TASKS, Task.CUSTOM):
        known_shape = hints.target_shape or (hints.y.shape[1:] if np.size(hints.y) and hints.y is not None else None)
        # Keras adds a last axis of size 1 to the target if the output has it.
        for target in (
            (shape, shape[:-1])
            if known_shape is None
            else [shape if (*known_shape, 1) == shape else tuple(known_shape)]
        ):
            custom = replace(
                output, task=Task.CUSTOM, custom_target=target, autoencodes=may_autoencode and target == shape
            )
            yield replace(head, output=custom)
    else:
        yield replace(head, output=replace(output, task=task, autoencodes=may_autoencode))


def _check_forecaster(interface: Interface, output: Output) -> None:
    if not output.can_forecast(interface.inputs):
        shapes = " and ".join(str(model_input.shape) for model_input in interface.inputs)
        raise _build_error(
            interface.model,
            f"a forecaster must return rows of its input, but the model takes {shapes} and returns {output.shape}",
            "take (window, channels) and return (channels,) or (steps, channels), or use --objective regression",
        )


def _infer_task(output: Output, activation: FinalActivation, hints: Hints, *, matches_input: bool) -> Task:
    loss = output.loss
    y = hints.y
    if hints.target_shape:
        return Task.CUSTOM
    if matches_input and loss not in _SPARSE_LOSSES | _ONE_HOT_LOSSES and activation is not FinalActivation.SOFTMAX:
        # A single label per example cannot be the target of an input-shaped output. It may just mark anomalies.
        if y is not None and y[:1].size < 2:
            return Task.RECONSTRUCTION
        if y is None:
            return Task.CUSTOM if output.custom_loss else Task.REGRESSION
    is_numeric = y is not None and y.size and y.dtype.kind in "biuf"
    if not (is_numeric and y.dtype.kind == "f" and np.any(y % 1)):
        if loss in _SPARSE_LOSSES | _ONE_HOT_LOSSES or activation is FinalActivation.SOFTMAX:
            return Task.CLASSIFICATION
        looks_binary = (
            np.isin(y, (0, 1)).all() and y[0].size == math.prod(output.shape) if is_numeric else output.shape == (1,)
        )
        if loss in _BINARY_LOSSES or (output.custom_loss and activation is FinalActivation.SIGMOID and looks_binary):
            return Task.CLASSIFICATION if output.shape[-1:] == (1,) else Task.MULTI_LABEL
    return Task.CUSTOM if output.custom_loss else Task.REGRESSION


def _check_activation(
    model: keras.Model, loss: str, options: dict[str, Any], activation: FinalActivation, scores: int
) -> None:
    """Reject setups that Keras silently trains badly, above all a loss that misinterprets the output."""
    if activation is FinalActivation.SOFTMAX and scores == 1:
        raise _build_error(
            model,
            "a softmax over a single output is always 1",
            "end the model with a sigmoid, or use one output per class",
        )
    if loss not in _SPARSE_LOSSES | _ONE_HOT_LOSSES | _BINARY_LOSSES or "hinge" in loss:
        return
    expects_logits = options.get("from_logits", False)
    if expects_logits and activation in (FinalActivation.SOFTMAX, FinalActivation.SIGMOID):
        raise _build_error(
            model, f"{loss} expects logits, but the model ends in a {activation}", "set from_logits=False"
        )
    if not expects_logits and activation is FinalActivation.SCORES:
        raise _build_error(
            model,
            f"{loss} expects probabilities, but the model ends in neither a softmax nor a sigmoid",
            "set from_logits=True on the loss, or end the model with a softmax (one output per class) or a sigmoid",
        )
