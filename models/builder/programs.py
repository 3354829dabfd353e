"""Trace the training, inference and evaluation programs of a Keras model."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

import keras
import tensorflow as tf

from fleetfed.models.builder import penalties, statistics
from fleetfed.models.builder.interface import Interface, read_interface
from fleetfed.models.builder.layers import layers_of
from fleetfed.models.builder.layout import Piece, lay_out
from fleetfed.models.builder.losses import choose_objective, ending_of
from fleetfed.models.builder.objective import Objective
from fleetfed.models.builder.problems import CannotBuildError, Problem, reason_of
from fleetfed.models.builder.rejected import rejected_operations
from fleetfed.models.builder.replay import missing_rules
from fleetfed.models.builder.trace import RANDOM, Program
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.table import FLOAT32

Tensor = Any


class Programs:
    """A model's traced functions, and the weight table that follows from them.

    Attributes:
        train: losses of a training batch, and the penalties if the model has any.
        infer: the output.
        judge: loss of each example and the output, without dropout.
        live: whether `train` takes one input more, see `statistics`.
    """

    def __init__(self, interface: Interface, objective: Objective, infer: Program, batch: int) -> None:
        model = interface.model
        self.interface = interface
        self.objective = objective
        self.batch = batch
        self.live = statistics.moves(model)
        self._variables = [variable.value for variable in model.weights]
        trained = {id(variable) for variable in model.trainable_weights}
        self._trained = [index for index, variable in enumerate(model.weights) if id(variable) in trained]
        self.train = self._trace(self._train, batch, live=self.live)
        self.infer = infer
        self.judge = self._trace(self._judge, None)

    @cached_property
    def pieces(self) -> tuple[Piece, ...]:
        """The weight table."""
        return lay_out(self.interface.model, self.train)

    def specs(self, batch: int | None) -> list[Any]:
        """The specs of the inputs and of the target, if there is one."""
        return [*self.interface.feeds(batch), *self.objective.target_specs(batch)]

    def takes_whole_numbers(self) -> list[bool]:
        """Return for each input whether the model looks its values up, as it does with tokens and categories."""
        return [
            spec.dtype.is_integer or any(op.type == "Cast" and op.outputs[0].dtype.is_integer for op in uses)
            for spec, name in zip(self.interface.feeds(None), self.infer.inputs, strict=False)
            for uses in [self.infer.uses.get(name, [])]
        ]

    def _trace(self, function: Callable[..., list[Tensor]], batch: int | None, *, live: bool = False) -> Program:
        specs = [*self.specs(batch), *([tf.TensorSpec(())] if live else [])]
        # Without a trained weight, recurrent layers keep nothing for the backward pass.
        return Program(function, self._variables, specs, self._trained if batch else ())

    def _train(self, *feeds: Tensor) -> list[Tensor]:
        examples = feeds[:-1] if self.live else feeds
        model = self.interface.model
        with statistics.switched(feeds[-1]) if self.live else contextlib.nullcontext(), penalties.by_example(model):
            output = self._call(examples, training=True)
        return [self.objective.losses(output, examples), *penalties.penalties_of(model)]

    def _judge(self, *feeds: Tensor) -> list[Tensor]:
        output = self._call(feeds, training=False)
        return [self.objective.losses(output, feeds), output]

    def _call(self, feeds: Sequence[Tensor], *, training: bool) -> Tensor:
        output = self.interface.call(feeds[: len(self.interface.inputs)], training=training)
        parts = keras.tree.flatten(output)
        if len(parts) == 1:
            return parts[0]
        # Such a model is rejected. Joining its outputs lets the other problems be found too.
        return tf.concat([tf.reshape(part, [tf.shape(part)[0], -1]) for part in parts], 1)


def _infer_program(interface: Interface) -> Program:
    """Trace what a model returns for any number of examples."""

    def infer(*feeds: Tensor) -> list[Tensor]:
        return keras.tree.flatten(interface.call(feeds, training=False))  # type: ignore[no-any-return]

    variables = [variable.value for variable in interface.model.weights]
    return Program(infer, variables, interface.feeds(None))


def trace_model(model: Any, *, batch: int, loss: Any = None, task: str = "") -> Programs:
    """Trace a model with its loss.

    Args:
        model: the model to build.
        batch: examples in one training step.
        loss, task: as in `objective.choose_objective`.

    Raises:
        CannotBuildError: with everything that keeps the model from being built.
    """
    interface = read_interface(model)
    problems = [*_find_other_weights(model), *_find_other_options(model)]
    with _explained(model, problems):
        infer = _infer_program(interface)
        with _gathered(problems):
            objective = _objective(interface, infer, loss, task)
        if problems:
            # The loss is unknown, so the rest of the model is checked with one that fits any output.
            objective = _any_objective()
        if any(operation.type in RANDOM for operation in infer.operations):
            what = "the model draws random numbers during inference"
            problems.append(Problem(what, "draw them only when the model is called with training=True"))
        programs = Programs(interface, objective, infer, batch)
        known = {problem.layer for problem in problems if problem.layer}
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
            if error.layer not in known
        ]
        with _gathered(problems):
            _ = programs.pieces
    if problems:
        raise CannotBuildError(model.name, problems)
    return programs


def _objective(interface: Interface, infer: Program, loss: Any, task: str) -> Objective:
    if len(infer.outputs) > 1:
        instead = (
            "build a model with a single output, such as keras.Model(model.inputs, model.outputs[0]), and compile it"
        )
        raise CannotBuildError(interface.model.name, [Problem(f"the model has {len(infer.outputs)} outputs", instead)])
    return choose_objective(
        interface.model,
        input_shapes=[each.shape for each in interface.inputs],
        output_shape=tuple(infer.outputs[0].shape[1:]),
        ending=ending_of(infer.outputs[0]),
        loss=loss,
        task=task,
    )


def _any_objective() -> Objective:
    return Objective(
        task=Task.RECONSTRUCTION,
        loss="",
        classes=0,
        probabilities=False,
        target_shape=None,
        one_hot=False,
        function=lambda _, output: tf.square(output),
    )


def _find_other_weights(model: keras.Model) -> list[Problem]:
    others = sorted({each.dtype for each in model.trainable_weights if each.dtype != FLOAT32})
    what = f"the model has weights of type {', '.join(others)}"
    return (
        [Problem(what, "devices train in float32, so build the model with the float32 dtype policy")] if others else []
    )


def _find_other_options(model: keras.Model) -> list[Problem]:
    problems = []
    for layer in layers_of(model):
        path = layer.path or layer.name
        if getattr(layer, "data_format", "") == "channels_first":
            instead = "build the model with data_format='channels_last', which is the layout that CPUs use"
            problems.append(Problem(f"layer {path} uses channels_first", instead, path))
        if getattr(layer, "stateful", False):
            instead = "build it with stateful=False, because a device's examples arrive in any order"
            problems.append(Problem(f"layer {path} keeps its state from one batch to the next", instead, path))
    return problems


@contextlib.contextmanager
def _gathered(problems: list[Problem]) -> Iterator[None]:
    """Add what keeps the model from being built to the others."""
    try:
        yield
    except CannotBuildError as error:
        problems += error.problems


@contextlib.contextmanager
def _explained(model: keras.Model, problems: list[Problem]) -> Iterator[None]:
    """Turn what a model's own code raises in a TensorFlow graph into a problem."""
    try:
        yield
    except ConfigError:
        raise
    # The model's code is the user's own, and may raise anything.
    except Exception as error:
        what = f"the model cannot be traced ({reason_of(error)})"
        instead = "write its call method with keras.ops or TensorFlow functions, without Python conditions on tensors"
        raise CannotBuildError(model.name, [*problems, Problem(what, instead)]) from error
