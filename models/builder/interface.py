"""The interface of a Keras model: its inputs, as named in the model card, and how it is called."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import keras
import tensorflow as tf

from fleetfed.models.assembly.names import feed_names
from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.shared.model.arrays import identifier
from fleetfed.shared.model.card import Input
from fleetfed.shared.model.table import FLOAT32, INT32

Tensor = Any


@dataclass(frozen=True, slots=True)
class Interface:
    """How a model is fed.

    Attributes:
        model: the model.
        inputs: the inputs as the card describes them, in the order of `specs`.
        specs: a `tf.TensorSpec` per input, with the model's own dtype and a dynamic batch size.
    """

    model: keras.Model
    inputs: tuple[Input, ...]
    specs: tuple[Any, ...]

    def feeds(self, batch: int | None) -> list[Any]:
        """Specs of the tensors that a signature takes: float32 or int32, named as in the card."""
        return [
            tf.TensorSpec((batch, *model_input.shape), model_input.dtype, name=model_input.name)
            for model_input in self.inputs
        ]

    def call(self, feeds: Sequence[Tensor], *, training: bool) -> Tensor:
        """Run the model; returns its output, or the structure of its outputs where it has several."""
        return self.model(self.packed(feeds), training=training)

    def packed(self, feeds: Sequence[Tensor]) -> Any:
        """Return one tensor per input in the dtypes and the structure that the model takes."""
        tensors = [tf.cast(feed, spec.dtype) for feed, spec in zip(feeds, self.specs, strict=True)]
        struct = getattr(self.model, "input", None)
        if struct is not None and not isinstance(self.model, keras.Sequential):
            return keras.tree.pack_sequence_as(struct, tensors)
        return tensors if len(tensors) > 1 else tensors[0]


def read_interface(model: Any) -> Interface:
    """Find out what a model takes.

    Raises:
        CannotBuildError: ``model`` is not a built Keras model, or an input has no fixed shape or is not numeric.
    """
    if not isinstance(model, keras.Model):
        description = f"the source has type {type(model).__name__}"
        raise CannotBuildError("?", [Problem(description, "expected a Keras model, or a function that returns one")])
    specs = _specs(model)
    if not specs or not model.built or not model.weights:
        example = "give a Sequential model an Input layer, or call the model once: model(np.zeros((1, 28, 28, 1)))"
        raise CannotBuildError(model.name, [Problem("the model has no input shape or no weights yet", example)])
    problems = [problem for spec in specs if (problem := _problem_of(spec)) is not None]
    if problems:
        raise CannotBuildError(model.name, problems)
    inputs = [
        Input(
            name=name,
            shape=tuple(map(int, spec.shape[1:])) or (1,),
            dtype=FLOAT32 if spec.dtype.is_floating else INT32,
        )
        for name, spec in zip(_names(specs), specs, strict=True)
    ]
    return Interface(model, tuple(inputs), tuple(specs))


def _specs(model: keras.Model) -> list[Any]:
    tensors = getattr(model, "inputs", None)
    if tensors:
        return [
            # Keras names unnamed tensors with a process-wide counter, so replace those names with stable ones.
            tf.TensorSpec(tensor.shape, tensor.dtype, re.sub(r"^keras_tensor(_\d+)?$", f"input_{index}", tensor.name))
            for index, tensor in enumerate(tensors)
        ]
    # A subclassed model records the shapes that it was built with, but not their dtypes.
    shapes = (model.get_build_config() or {}).values()
    return [
        tf.TensorSpec((None, *shape[1:]), tf.float32, name=f"input_{index}")
        for index, shape in enumerate(_flat_shapes(list(shapes)))
    ]


def _flat_shapes(shapes: Any) -> list[tuple[int | None, ...]]:
    if isinstance(shapes, dict):
        shapes = list(shapes.values())
    if isinstance(shapes, (list, tuple)) and shapes and all(s is None or isinstance(s, int) for s in shapes):
        return [tuple(shapes)]
    return [flat for shape in shapes or () for flat in _flat_shapes(shape)]


def _problem_of(spec: Any) -> Problem | None:
    where = f"input {spec.name!r}"
    if not (spec.dtype.is_floating or spec.dtype.is_integer or spec.dtype.is_bool):
        return Problem(
            f"{where} takes {spec.dtype.name}", "encode it as numbers, such as token IDs, before it reaches the model"
        )
    if spec.shape.rank is None or None in spec.shape[1:]:
        shape = tuple(spec.shape)[1:] if spec.shape.rank else "unknown"
        return Problem(f"{where} has the shape {shape}", "give it a fixed shape so that devices can plan their memory")
    return None


def _names(specs: Sequence[Any]) -> list[str]:
    if len(specs) == 1:
        return ["x"]
    return feed_names(spec.name for spec in specs)


def output_names(model: keras.Model, outputs: Any) -> list[str]:
    """Name a model's outputs after the keys of the dictionary that it returns, or else after its last layers."""
    paths = [path for path, _ in keras.tree.flatten_with_path(outputs)]
    if len(paths) == 1:
        return ["y"]
    layers = getattr(model, "output_names", ())
    if not isinstance(outputs, dict) and len(set(layers)) == len(paths):
        return [identifier(name) for name in layers]
    names = ["_".join(map(str, path)) for path in paths]
    return [identifier(name if isinstance(outputs, dict) else f"output_{name}") for name in names]
