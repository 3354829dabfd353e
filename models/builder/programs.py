"""Trace the training, inference and evaluation programs of a Keras model."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

import keras
import tensorflow as tf

from fleetfed.models.assembly.problems import CannotBuildError, Problem, reason_of
from fleetfed.models.builder import noise, penalties, statistics
from fleetfed.models.builder.interface import Interface, output_names, read_interface
from fleetfed.models.builder.layers import layers_of
from fleetfed.models.builder.layout import Piece, lay_out
from fleetfed.models.builder.losses import Hints, choose_objective
from fleetfed.models.builder.objective import Head, Objective
from fleetfed.models.builder.rejected import rejected_operations
from fleetfed.models.builder.replay import missing_rules
from fleetfed.models.builder.trace import Program
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Output, Task
from fleetfed.shared.model.table import FLOAT32

Tensor = Any


class Programs:
    """A model's traced functions, and the weight table that follows from them.

    Attributes:
        train: the terms of a training batch's loss, see `Objective.terms`.
        infer: the model's outputs in inference.
        evaluation: the outputs and then the loss terms, without dropout.
        is_stochastic: whether the model draws random numbers during inference. `infer` and `evaluation` replace them by
            their means.
        live: whether `train` takes the additional input ``live``. See `statistics`.
    """

    def __init__(self, objective: Objective, infer: Program, batch: int) -> None:
        self.interface = objective.interface
        model = self.interface.model
        self.objective = objective
        self.batch = batch
        self.live = statistics.has_moving_statistics(model)
        self._variables = [variable.value for variable in model.weights]
        trained = {id(variable) for variable in model.trainable_weights}
        self._trained = [index for index, variable in enumerate(model.weights) if id(variable) in trained]
        self.train = self._trace(self._train, batch, live=self.live)
        self.infer = infer
        with noise.random_ops_averaged() as draws:
            self.evaluation = self._trace(self._evaluate, None)
        # Recurrent layers draw dropout masks that inference does not use. Draws in nested functions always count.
        graph = self.evaluation.outputs[0].graph
        self.is_stochastic = any(draw.graph is not graph or draw.name in self.evaluation.uses for draw in draws)

    @cached_property
    def pieces(self) -> tuple[Piece, ...]:
        """The weight table."""
        return lay_out(self.interface.model, self.train)

    @property
    def batchwise(self) -> bool:
        """Whether the evaluated loss has a term that is computed over the whole batch, not per example."""
        terms = self.evaluation.outputs[len(self.objective.heads) :]
        return any(not term.shape.rank and term.name in self.evaluation.data for term in terms)

    def takes_integers(self) -> list[bool]:
        """Return for each input whether the model looks its values up, as it does with tokens and categories."""
        return [
            spec.dtype.is_integer or any(op.type == "Cast" and op.outputs[0].dtype.is_integer for op in uses)
            for spec, name in zip(self.interface.feeds(None), self.infer.inputs, strict=False)
            for uses in [self.infer.uses.get(name, [])]
        ]

    def _trace(self, function: Callable[..., list[Tensor]], batch: int | None, *, live: bool = False) -> Program:
        specs = [*self.objective.specs(batch), *([tf.TensorSpec(())] if live else [])]
        # Evaluation marks no weight as trained, so that recurrent layers keep nothing for a backward pass.
        return Program(function, self._variables, specs, self._trained if batch else ())

    def _train(self, *feeds: Tensor) -> list[Tensor]:
        batch = self.objective.as_batch(feeds[:-1] if self.live else feeds, self.batch)
        model = self.interface.model
        with (
            statistics.switchable_statistics(feeds[-1]) if self.live else contextlib.nullcontext(),
            penalties.averaged_over_examples(model),
        ):
            return self.objective.terms(batch, training=True)[1]

    def _evaluate(self, *feeds: Tensor) -> list[Tensor]:
        outputs, terms = self.objective.terms(self.objective.as_batch(feeds), training=False)
        return [*outputs, *terms]


def _infer_program(interface: Interface) -> tuple[Program, list[str]]:
    """Trace what a model returns for any number of examples, and name the outputs."""
    names: list[str] = []

    def infer(*feeds: Tensor) -> list[Tensor]:
        with noise.random_ops_averaged():
            outputs = interface.call(feeds, training=False)
        names[:] = output_names(interface.model, outputs)
        return keras.tree.flatten(outputs)  # type: ignore[no-any-return]

    variables = [variable.value for variable in interface.model.weights]
    return Program(infer, variables, interface.feeds(None)), names


def trace_model(model: Any, *, batch: int, **hints: Any) -> Programs:
    """Trace a model with its loss.

    Args:
        model: the model to build.
        batch: examples in one training step.
        hints: the fields of `Hints`.

    Raises:
        CannotBuildError: with everything that keeps the model from being built.
    """
    interface = read_interface(model)
    problems = [*_find_unsupported_weights(model), *_find_unsupported_options(model)]
    with _explain_trace_errors(model, problems):
        infer, names = _infer_program(interface)
        # If the loss is unknown, the rest of the model is checked with a placeholder loss that fits any output.
        objective = Objective(interface, tuple(_placeholder_head(name) for name in names))
        with _collect_problems(problems):
            objective = choose_objective(interface, dict(zip(names, infer.outputs, strict=True)), Hints(**hints))
        programs = Programs(objective, infer, batch)
        reported_layers = {problem.layer for problem in problems if problem.layer}
        errors = (*rejected_operations(programs.train), *missing_rules(programs.train))
        problems += [
            Problem(
                f"layer {error.layer} uses {error.operation}, which devices cannot "
                f"{'compute' if error.forwards else 'train through'} ({error.reason})",
                "replace it, or move it into preprocessing"
                if error.forwards
                else "replace it, or freeze that layer and all layers before it",
                error.layer,
            )
            for error in {(error.layer, error.operation, error.forwards): error for error in errors}.values()
            if not any(name.rpartition("/")[2] in error.layer for name in reported_layers)
        ]
        with _collect_problems(problems):
            _ = programs.pieces
    if problems:
        raise CannotBuildError(model.name, problems)
    return programs


def _placeholder_head(name: str) -> Head:
    output = Output(name=name, shape=(), task=Task.RECONSTRUCTION)
    return Head(output=output, function=lambda _, predicted: tf.reduce_sum(tf.square(predicted)), batchwise=True)


def _find_unsupported_weights(model: keras.Model) -> list[Problem]:
    dtypes = sorted({weight.dtype for weight in model.trainable_weights if weight.dtype != FLOAT32})
    description = f"the model has weights of type {', '.join(dtypes)}"
    return (
        [Problem(description, "devices train in float32, so build the model with the float32 dtype policy")]
        if dtypes
        else []
    )


def _find_unsupported_options(model: keras.Model) -> list[Problem]:
    problems = []
    for layer in layers_of(model):
        path = layer.path or layer.name
        if getattr(layer, "data_format", "") == "channels_first":
            remedy = "build the model with data_format='channels_last', which is the layout that CPUs use"
            problems.append(Problem(f"layer {path} uses channels_first", remedy, path))
        if getattr(layer, "stateful", False):
            remedy = "build it with stateful=False, because a device's examples arrive in any order"
            problems.append(Problem(f"layer {path} keeps its state from one batch to the next", remedy, path))
        if isinstance(layer, keras.layers.SpectralNormalization):
            description = f"layer {path} is a SpectralNormalization, which changes its weights outside the optimizer"
            problems.append(
                Problem(description, "use the wrapped layer with kernel_constraint=MaxNorm() instead", path)
            )
        if getattr(layer, "quantization_mode", None) and not isinstance(layer, keras.Model):
            remedy = "build from the float32 model, and pass --frozen int8 to shrink its frozen weights"
            problems.append(Problem(f"layer {path} is quantized to {layer.quantization_mode}", remedy, path))
    return problems


@contextlib.contextmanager
def _collect_problems(problems: list[Problem]) -> Iterator[None]:
    """Catch a `CannotBuildError`, and add its problems to the list."""
    try:
        yield
    except CannotBuildError as error:
        problems += error.problems


@contextlib.contextmanager
def _explain_trace_errors(model: keras.Model, problems: list[Problem]) -> Iterator[None]:
    """Convert an exception that the model's code raises during tracing into a `CannotBuildError`."""
    try:
        yield
    except ConfigError:
        raise
    # The model's code is the user's own, and may raise anything.
    except Exception as error:
        description = f"the model cannot be traced ({reason_of(error)})"
        remedy = "write its call method with keras.ops or TensorFlow functions, without Python conditions on tensors"
        raise CannotBuildError(model.name, [*problems, Problem(description, remedy)]) from error
