"""Determine the loss and the task of each of a model's outputs.

The loss is the one that the model was compiled with, or the argument ``loss``. A model without one is a classifier if
it ends in a softmax or a sigmoid. The task follows from the loss, and from example targets if there are any:

- A cross-entropy over classes, or a softmax at the end: classification. Targets are class indices.
- A binary cross-entropy or a hinge loss: classification into two classes for a single output, else several labels.
- Any other loss of Keras, or targets with fractions: regression. Targets have the shape of the output.
- The objective ``forecast``: a regression whose targets are later rows of the input.
- A custom loss: targets are numbers in any shape.
- An output with the shape of the only input is an autoencoder if the data has no target for it.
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

_FORECAST = "forecast"
_TASKS = (*Task, _FORECAST)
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
_KNOWN = _NUMBERED | _ONE_HOT | _BINARY | _NUMERIC
_DISTANCES = frozenset({"huber", "log_cosh", "mean_absolute_error", "mean_squared_error"})
_CLASSES = (Task.CLASSIFICATION, Task.MULTI_LABEL)
_PRODUCTS = frozenset({"BatchMatMulV2", "Conv2D", "Einsum", "MatMul"})
_SCORES = _PRODUCTS | {"Add", "AddV2", "BiasAdd", "Elu", "LeakyRelu", "Relu", "Relu6", "Selu", "Tanh"}
"""Operations whose results are no probabilities."""
_PASSING = frozenset({"Identity", "Reshape", "Squeeze", "ExpandDims", "Cast"})


class Ending(StrEnum):
    """The last operation of a model's output."""

    SOFTMAX = "softmax"
    SIGMOID = "sigmoid"
    SCORES = "scores"
    OTHER = "other"


def _last_operation(output: Tensor) -> Any:
    return _last_operation(output.op.inputs[0]) if output.op.type in _PASSING else output.op


def _may_be_negative(output: Tensor) -> bool:
    operation = _last_operation(output)
    if operation.type in ("Add", "AddV2"):
        return any(_last_operation(each).type in _PRODUCTS for each in operation.inputs)
    return operation.type in _SCORES - {"Relu", "Relu6"}


def is_linear(output: Tensor) -> bool:
    """Return whether a traced output ends without an activation, so that it can take any value."""
    return _may_be_negative(output) and _last_operation(output).type not in ("Elu", "LeakyRelu", "Selu", "Tanh")


def is_distance(output: Output) -> bool:
    """Return whether an output's loss depends only on the difference from its target."""
    return output.loss in _DISTANCES and not output.custom_loss


def ending_of(output: Tensor) -> Ending:
    """Identify the last operation before a traced output."""
    operation = _last_operation(output)
    if operation.type in ("Softmax", "Sigmoid"):
        return Ending(operation.type.lower())
    return Ending.SCORES if operation.type in _SCORES else Ending.OTHER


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
        outputs: its traced outputs, by name.
        hints: what the user specified.

    Raises:
        CannotBuildError: the loss or the task is not known, or they do not fit the model's output.
    """
    model = interface.model
    names = list(outputs)
    if hints.loss is None and type(model).train_step is not keras.Model.train_step:
        instead = "move its loss into compute_loss or add_loss, or specify a loss, for example --loss mse"
        raise _problem(model, "the model has a custom train_step, which devices cannot run", instead)
    if hints.objective and hints.objective not in _TASKS:
        raise _problem(model, f"unknown objective {hints.objective!r}", f"use one of {', '.join(_TASKS)}")
    if len(names) > 1 and (hints.objective or hints.target_shape):
        instead = "omit them, and pass examples with --data (y= in Python)"
        raise _problem(
            model, f"--objective and --target-shape apply to one output, but the model has {len(names)}", instead
        )
    overridden = hints.loss is None and type(model).compute_loss is not keras.Model.compute_loss
    # Keras's public get_compile_config() fails for a custom loss without get_config(), so it cannot give the weights.
    compiled = getattr(model, "_compile_loss", None)
    losses = _by_output(model, "loss", getattr(model, "loss", None) if hints.loss is None else hints.loss, names)
    weights = _by_output(model, "loss_weights", getattr(compiled, "_user_loss_weights", None), names)
    # Without any loss, a compiled model may still learn from what its layers pass to add_loss.
    guess = not (overridden or any(losses) or (model.compiled and _adds_losses(interface)))
    heads = []
    for index, (name, tensor) in enumerate(outputs.items()):
        output = Output(name=name, shape=tuple(map(int, tensor.shape[1:])), task=Task.NONE, loss="")
        ending = ending_of(tensor)
        given = _loss_of_ending(interface, ending, output.shape) if guess else losses[index]
        if given is None and not overridden:
            heads.append(Head(output=output))
            continue
        head, options = _read_loss(model, given, output, 1.0 if weights[index] is None else float(weights[index]))
        if head.output.loss == "poisson" and not (head.output.custom_loss or overridden) and _may_be_negative(tensor):
            what = "the loss poisson is NaN for a negative output, which the model's last layer can produce"
            raise _problem(model, what, "end the model with the activation 'exponential' or 'softplus'")
        y = targets_of(hints.y, names, name)
        candidates = list(_candidates(interface, head, options, ending, replace(hints, y=y)))
        if overridden:
            head = candidates[0]
            head = replace(head, output=replace(head.output, loss="compute_loss", custom_loss=True))
            heads.append(replace(head, one_hot=head.one_hot and given is not None))
            continue
        head = custom_loss.fitted(candidates, model.name)
        if hints.std is not None and is_distance(head.output):
            head = replace(head, function=partial(_in_deviations, head.function, hints.std))
        padding = find_padding(interface, index)
        if padding and len(head.output.steps) >= padding.axes:
            head = replace(head, output=replace(head.output, padding=padding))
        heads.append(head)
    return Objective(interface, tuple(heads), overridden)


def _in_deviations(loss: Any, std: Any, target: Tensor, output: Tensor) -> Tensor:
    """Return a loss in standard deviations. In raw units, training would ignore the quiet features."""
    scale = 1 / np.array(std)
    return loss(target * scale, output * scale)


def _problem(model: keras.Model, what: str, instead: str) -> CannotBuildError:
    return CannotBuildError(model.name, [Problem(what, instead)])


def _adds_losses(interface: Interface) -> bool:
    interface.call([np.zeros((2, *each.shape), each.dtype) for each in interface.inputs], training=False)
    # Each regularized weight also has an entry in `losses`.
    regularized = sum(each.regularizer is not None for each in interface.model.trainable_weights)
    return len(interface.model.losses) > regularized


def _by_output(model: keras.Model, argument: str, given: Any, names: Sequence[str]) -> list[Any]:
    """Return the entry of each output in an argument of ``compile``; None where it has none."""
    if isinstance(given, Mapping) and "class_name" in given:
        return [given] * len(names)
    if isinstance(given, Mapping) and len(names) > 1:
        entries = {identifier(key): value for key, value in given.items()}
        if entries.keys() <= set(names):
            return [entries.get(name) for name in names]
    elif not isinstance(given, Mapping | list | tuple):
        return [given] * len(names)
    elif len(given) == len(names):
        return list(given.values() if isinstance(given, Mapping) else given)
    instead = f"give one entry for each output: {', '.join(names)}"
    raise _problem(model, f"the entries of `{argument}` do not match the model's outputs", instead)


def _loss_of_ending(interface: Interface, ending: Ending, shape: tuple[int, ...]) -> str:
    if ending is Ending.SOFTMAX:
        return "sparse_categorical_crossentropy"
    if ending is Ending.SIGMOID and all(each.shape != shape for each in interface.inputs):
        return "binary_crossentropy"
    raise _problem(
        interface.model,
        "the model was not compiled, and its objective cannot be inferred from its output",
        "compile the model, or specify a loss. Use --loss mse for regression, or --loss "
        "sparse_categorical_crossentropy for a classifier that ends in a softmax. In Python, pass loss='mse', or "
        "loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True) for a classifier without a softmax",
    )


def _read_loss(model: keras.Model, given: Any, output: Output, weight: float) -> tuple[Head, dict[str, Any]]:
    """Return a head with this loss but without a task yet, and the options of the loss."""
    if given in ("crossentropy", "ce"):
        given = "sparse_categorical_crossentropy" if output.shape[-1:] != (1,) else "binary_crossentropy"
    try:
        loss = keras.losses.get(given)
    except (ValueError, TypeError):
        raise _problem(model, f"unknown loss {given!r}", "use the name of a Keras loss, such as mse") from None
    function = getattr(loss, "fn", loss)
    name = getattr(function, "__name__", getattr(loss, "name", type(loss).__name__))
    if name == "ctc":
        instead = "train this model with a custom trainer; see docs/how-to/trainers.md"
        raise _problem(model, "TFLite cannot compute the CTC loss", instead)
    custom = name not in _KNOWN or not getattr(function, "__module__", "").startswith("keras.")
    reduction = {None: "sum", "none": "sum"}.get(found := getattr(loss, "reduction", "mean"), found)
    head = Head(
        output=replace(output, loss=name[:100], custom_loss=custom),
        function=loss.call if isinstance(loss, keras.losses.Loss) else loss,
        weight=weight,
        reduction=reduction,
    )
    return head, loss.get_config() if isinstance(loss, keras.losses.Loss) and not custom else {}


def _candidates(
    interface: Interface, head: Head, options: dict[str, Any], ending: Ending, hints: Hints
) -> Iterator[Head]:
    """Yield the head with each form of targets that its loss may take, the likeliest first."""
    model = interface.model
    output = head.output
    shape = head.output.shape
    if hints.objective == _FORECAST:
        _check_forecaster(interface, output)
        yield replace(head, output=replace(output, task=Task.REGRESSION, forecasts=True))
        return
    same = [each.shape for each in interface.inputs] == [shape] and math.prod(shape) > 1
    if hints.objective == Task.RECONSTRUCTION and not same:
        instead = "omit --objective (objective= in Python)"
        raise _problem(model, "reconstruction requires an output with the same shape as the input", instead)
    task = Task(hints.objective) if hints.objective else _task(output, ending, hints, same=same)
    if task in _CLASSES:
        if not shape:
            raise _problem(model, "the classifier's output has no class axis", "end the model with a Dense layer")
        _check_ending(model, output.loss, options, ending, shape[-1])
        classifier = replace(
            output,
            task=task,
            classes=max(shape[-1], 2) if task is Task.CLASSIFICATION else shape[-1],
            probabilities=ending is not Ending.SCORES and not options.get("from_logits", False),
            ignore_class=options.get("ignore_class"),
        )
        indices = output.loss in _NUMBERED or (output.custom_loss and np.ndim(hints.y) == len(shape))
        for one_hot in (not indices, indices):
            yield replace(head, output=classifier, one_hot=one_hot)
        if hints.objective or not output.custom_loss:
            return
    unknown = same and hints.y is None and not (hints.objective or hints.target_shape) and output.name == "y"
    if task in (*_CLASSES, Task.CUSTOM):
        given = hints.target_shape or (hints.y.shape[1:] if np.size(hints.y) and hints.y is not None else None)
        # Keras adds a last axis of size 1 to the target if the output has it.
        for target in (shape, shape[:-1]) if given is None else [shape if (*given, 1) == shape else tuple(given)]:
            custom = replace(output, task=Task.CUSTOM, custom_target=target, autoencodes=unknown and target == shape)
            yield replace(head, output=custom)
    else:
        yield replace(head, output=replace(output, task=task, autoencodes=unknown))


def _check_forecaster(interface: Interface, output: Output) -> None:
    if not output.can_forecast(interface.inputs):
        shapes = " and ".join(str(each.shape) for each in interface.inputs)
        raise _problem(
            interface.model,
            f"a forecaster must return rows of its input, but the model takes {shapes} and returns {output.shape}",
            "take (window, channels) and return (channels,) or (steps, channels), or use --objective regression",
        )


def _task(output: Output, ending: Ending, hints: Hints, *, same: bool) -> Task:
    loss = output.loss
    y = hints.y
    if hints.target_shape:
        return Task.CUSTOM
    if same and loss not in _NUMBERED | _ONE_HOT and ending is not Ending.SOFTMAX:
        # One label per example cannot be the target of such an output. It may mark anomalies.
        if y is not None and y[:1].size < 2:
            return Task.RECONSTRUCTION
        if y is None:
            return Task.CUSTOM if output.custom_loss else Task.REGRESSION
    numbers = y is not None and y.size and y.dtype.kind in "biuf"
    if not (numbers and y.dtype.kind == "f" and np.any(y % 1)):
        if loss in _NUMBERED | _ONE_HOT or ending is Ending.SOFTMAX:
            return Task.CLASSIFICATION
        binary = np.isin(y, (0, 1)).all() and y[0].size == math.prod(output.shape) if numbers else output.shape == (1,)
        if loss in _BINARY or (output.custom_loss and ending is Ending.SIGMOID and binary):
            return Task.CLASSIFICATION if output.shape[-1:] == (1,) else Task.MULTI_LABEL
    return Task.CUSTOM if output.custom_loss else Task.REGRESSION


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
