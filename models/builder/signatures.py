"""The TensorFlow functions that become the signatures of the .tflite.

``B`` is the fixed training batch size, and ``n`` is variable. The default type is float32. The card names the inputs.

- ``infer(inputs [n, ...]) -> scores [n, *output_shape]``; several outputs have their own names
- ``evaluate(inputs, y, w [n]) -> loss, score``: sums over the examples; ``count`` as well if steps are masked.
  An imported classifier also returns the ``scores`` of ``infer``, if they have one axis
- ``train_sgd(inputs [B, ...], y, w [B], hyperparameters) -> loss`` and ``train_adam``: one step of an optimizer
- ``get_weights() -> w000, ...`` and ``set_weights(w000, ...) -> parameters`` (a count), in the weight table's order
- ``get_slots() -> f000, ..., s000, ...`` and ``set_slots``: the optimizer's state for the trained tensors

A model with a frozen `Base` has two more signatures. Its ``head``, ``evaluate`` and training signatures take
``base_features``, and only those inputs that they still need.

- ``base(inputs [1, ...]) -> base_features [1, size]``
- ``head(inputs, base_features [n, size])``: the results of ``infer``

`shared.model.runtime.feeds` names the targets and weights. `shared.model.optimizers` defines the update rule
and its hyperparameters. ``live`` exists only with batch normalization, and ``clip`` only on request. Each
hyperparameter has the shape (1,). No input is a scalar, because LiteRT's aarch64 wheels corrupt the heap when they
resize one. The training signatures of a model that rehearses also take ``original_logits`` and ``is_rehearsed``.

The optimizer's slots and the FedProx anchor start as copies of the weights. In the file they all share one constant, so
the weights appear exactly once and the slots take no space. The first step multiplies the slots by 0. `set_weights`
also overwrites the slots and the anchor, which clears any value that has overflowed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from fleetfed.models.builder.base import Base
from fleetfed.models.builder.node import Part
from fleetfed.models.builder.noise import UniformNoise
from fleetfed.models.builder.objective import batch_loss, real_examples
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.replay import Replay
from fleetfed.models.builder.trace import Program
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT
from fleetfed.shared.model.card import FEATURES_NAME, TensorKind
from fleetfed.shared.model.optimizers import ADAM_CONSTANT_NAMES, COMMON_CONSTANT_NAMES

Tensor = Any


class Signatures:
    """The variables of one file, and the functions that use them.

    Args:
        programs: the model's traced programs.
        values: initial values of the variables, one array per piece.
        clip: whether the training signatures can clip gradients.
        base: the frozen base that gets its own signature, or None.
    """

    def __init__(
        self, programs: Programs, values: Sequence[NDArray[np.float32]], *, clip: bool, base: Base | None = None
    ) -> None:
        self._base = base
        self._programs = programs
        self._pieces = programs.pieces
        self._clip = clip
        # The functions share these tensors. An array would be copied into each graph, and then dozens of times more.
        self._frozen = [tf.constant(np.asarray(variable)) for variable in programs.interface.model.weights]
        self._piece_indices: dict[int, list[int]] = {}
        for index, piece in enumerate(self._pieces):
            self._piece_indices.setdefault(piece.weight, []).append(index)
        self._weights, self._anchor, self._first_moments, self._second_moments = (
            [tf.Variable(value) for value in values] for _ in range(4)
        )
        self._trained_indices = [index for index, piece in enumerate(self._pieces) if piece.kind is TensorKind.TRAINED]
        self.state = tf.Module()
        self.state.variables_ = [*self._weights, *self._anchor, *self._first_moments, *self._second_moments]

    def functions(self) -> list[Any]:
        """Return every signature as a concrete function, whose name the converter gives to the signature."""
        hyperparameter_spec = tf.TensorSpec((1,))
        optional = [name for name, is_enabled in (("live", self._programs.live), ("clip", self._clip)) if is_enabled]
        hyperparameters = dict.fromkeys([*COMMON_CONSTANT_NAMES, *optional], hyperparameter_spec)
        weights = {f"w{index:03}": _spec(f"w{index:03}", value) for index, value in enumerate(self._weights)}
        slots = {name: _spec(name, variable) for name, variable in self._slots().items()}

        inputs = self._programs.interface.feeds

        def examples(count: int | None) -> list[Any]:
            return self._after_base(self._programs.objective.specs(count))

        def function(name: str, body: Callable[..., Any], *specs: Any, **named: Any) -> Any:
            def signature(*feeds: Any, **named: Any) -> Any:
                return body(*feeds, **named)

            signature.__name__ = name
            return tf.function(signature, autograph=False).get_concrete_function(*specs, **named)

        batch = examples(self._programs.batch)
        adam = dict.fromkeys(ADAM_CONSTANT_NAMES, hyperparameter_spec)
        functions = [
            function("infer", self._infer, *inputs(None)),
            function("evaluate", self._evaluate, *examples(None)),
            function("train_sgd", self._train, *batch, **hyperparameters),
            function("train_adam", self._train, *batch, **hyperparameters, **adam),
            function("get_weights", self._get_weights),
            function("set_weights", self._set_weights, **weights),
            function("get_slots", self._get_slots),
            function("set_slots", self._set_slots, **slots),
        ]
        if self._base:
            functions.append(function("base", self._features, *inputs(1)))
            functions.append(function("head", self._infer_head, *self._after_base(inputs(None))))
        return functions

    def _after_base(self, specs: list[Any]) -> list[Any]:
        """Replace the specs of the inputs that only the base takes with the spec of its features."""
        if self._base is None:
            return specs
        unused = {model_input.name for model_input in self._programs.interface.inputs} - set(self._base.inputs)
        features = tf.TensorSpec((specs[0].shape[0], self._base.size), name=FEATURES_NAME)
        return [*(spec for spec in specs if spec.name not in unused), features]

    def _head(self, program: Program, feeds: Sequence[Tensor]) -> tuple[Program, list[Tensor], list[Tensor]]:
        """Return the part of a program after the base, its feeds (None for unused inputs), and the features."""
        if self._base is None:
            return program, list(feeds), []
        remaining_feeds = iter(feeds[:-1])
        inputs = [
            next(remaining_feeds) if model_input.name in self._base.inputs else None
            for model_input in self._programs.interface.inputs
        ]
        return program.after(self._base.names), [*inputs, *remaining_feeds], self._base.split(feeds[-1])

    def _read(self, weight: int) -> Tensor:
        """Return a whole weight, put together from its parts."""
        if weight not in self._piece_indices:
            return self._frozen[weight]
        parts = [self._weights[index].read_value() for index in self._piece_indices[weight]]
        value = tf.concat(parts, 0) if len(parts) > 1 else parts[0]
        return value if self._frozen[weight].shape.rank else tf.reshape(value, [])

    def _split(self, weight: int) -> list[Part]:
        indices = self._piece_indices.get(weight, [])
        if len(indices) < 2:
            return []
        return [(self._weights[index].read_value, *self._pieces[index].rows) for index in indices]  # type: ignore[misc]

    def _infer(self, *feeds: Tensor) -> dict[str, Tensor]:
        return self._name_outputs(
            Replay(self._programs.infer, self._read, split=self._split, constant=True).forward(*feeds)
        )

    def _features(self, *feeds: Tensor) -> dict[str, Tensor]:
        assert self._base is not None
        replay = Replay(self._programs.infer.before(self._base.names), self._read, constant=True)
        return {FEATURES_NAME: self._base.join(replay.forward(*feeds))}

    def _infer_head(self, *arguments: Tensor) -> dict[str, Tensor]:
        program, feeds, features = self._head(self._programs.infer, arguments)
        return self._name_outputs(Replay(program, self._read, split=self._split).forward(*feeds, *features))

    def _name_outputs(self, outputs: Sequence[Tensor]) -> dict[str, Tensor]:
        names = [output.name for output in self._programs.objective.outputs]
        return dict(zip(names if len(names) > 1 else ["scores"], outputs, strict=True))

    def _evaluate(self, *arguments: Tensor) -> dict[str, Tensor]:
        objective = self._programs.objective
        program, feeds, features = self._head(self._programs.evaluation, arguments)
        results = Replay(program, self._read, split=self._split).forward(*feeds, *features)
        count = len(objective.heads)
        return objective.evaluation(objective.as_batch(feeds), results[:count], results[count:])

    def _train(self, *arguments: Tensor, **hyperparameters: Tensor) -> dict[str, Tensor]:
        objective = self._programs.objective
        program, feeds, features = self._head(self._programs.train, arguments)
        batch = objective.as_batch(feeds, self._programs.batch)
        hyperparameters = {name: tf.reshape(value, []) for name, value in hyperparameters.items()}
        real = real_examples(batch)
        mask = tf.reshape(real / tf.maximum(tf.reduce_sum(real), 1.0), [1, -1])

        def update(weight: int, gradient: Tensor, part: int = 0) -> Any:
            return self._update(self._piece_indices[weight][part], gradient, hyperparameters)

        def update_statistic(weight: int, value: Tensor) -> Any:
            (index,) = self._piece_indices[weight]
            old = self._weights[index].read_value()
            return self._weights[index].assign(old + hyperparameters["live"] * (value - old), read_value=False)

        replay = Replay(
            program,
            self._read,
            update_statistic,
            mask=mask,
            noise=UniformNoise(hyperparameters["step"]),
            split=self._split,
        )
        terms = replay.forward(*feeds, *([hyperparameters["live"]] if self._programs.live else []), *features)
        shares = objective.shares(batch, terms)
        replay.backward(shares, update)
        if objective.rehearses:
            # The reported loss covers only the device's own examples.
            shares = objective.shares({**batch, "w": batch["w"] * (1.0 - batch[IS_REHEARSED_INPUT])}, terms)
        return {"loss": batch_loss(terms, shares)}

    def _update(self, index: int, gradient: Tensor, hyperparameters: dict[str, Tensor]) -> Any:
        """Take the optimizer's step of one tensor; see `fleetfed.shared.model.optimizers` for the rule."""
        # Read the step's inputs only once the gradient exists. The interpreter plans memory by first and last use, so
        # the inputs would otherwise occupy memory from the first operation on.
        with tf.control_dependencies([gradient]):
            value = self._weights[index].read_value()
            g = tf.reshape(gradient, value.shape) + hyperparameters["mu"] * (value - self._anchor[index].read_value())
            if "clip" in hyperparameters:
                g *= tf.minimum(hyperparameters["clip"] * tf.math.rsqrt(tf.reduce_sum(g * g) + 1e-30), 1.0)
            first_moment = (
                self._first_moments[index].read_value() * hyperparameters["keep"] + g * hyperparameters["take"]
            )
            self._first_moments[index].assign(first_moment)
            move = first_moment * hyperparameters["rate"] + g * hyperparameters["fresh"]
            if "take2" in hyperparameters:
                second_moment = (
                    self._second_moments[index].read_value() * hyperparameters["keep2"]
                    + g * g * hyperparameters["take2"]
                )
                self._second_moments[index].assign(second_moment)
                move /= tf.sqrt(second_moment + hyperparameters["floor2"]) + hyperparameters["floor"]
            value = value * (1.0 - hyperparameters["decay"]) - move
            constraint = self._pieces[index].constraint
            return self._weights[index].assign(constraint(value) if constraint else value, read_value=False)

    def _get_weights(self) -> dict[str, Tensor]:
        return {f"w{index:03}": variable.read_value() for index, variable in enumerate(self._weights)}

    def _set_weights(self, **weights: Tensor) -> dict[str, Tensor]:
        for index in range(len(self._weights)):
            for variables in (self._weights, self._anchor, self._first_moments, self._second_moments):
                if variables is self._weights or index in self._trained_indices:
                    variables[index].assign(weights[f"w{index:03}"])
        return {"parameters": tf.constant(sum(int(np.prod(variable.shape)) for variable in self._weights))}

    def _slots(self) -> dict[str, Any]:
        return {
            f"{letter}{index:03}": variables[index]
            for letter, variables in (("f", self._first_moments), ("s", self._second_moments))
            for index in self._trained_indices
        }

    def _get_slots(self) -> dict[str, Tensor]:
        return {name: variable.read_value() for name, variable in self._slots().items()}

    def _set_slots(self, **values: Tensor) -> dict[str, Tensor]:
        slots = self._slots()
        for name, variable in slots.items():
            variable.assign(values[name])
        return {"slots": tf.constant(len(slots))}


def _spec(name: str, variable: Any) -> Any:
    return tf.TensorSpec(variable.shape, name=name)
