"""Verify a built file against Keras before it is written.

A successful conversion may still be wrong: the converter is known to drop a fused ReLU, and runtimes to overwrite live
tensors. So `build` runs every file once on random weights and examples, and compares it with the Keras model. It
compares outputs, losses, metrics, every gradient, moving statistics, and two steps of each optimizer. It tests both
full batches and short batches that are padded with garbage.

In a deep network, some activation is within rounding error of zero, where a ReLU's gradient switches on or off. A
float32 gradient can then be off by up to 1e-2. If a batch does not match closely, the reference is therefore recomputed
in float64. The file is rejected only if its error is much larger than the error of TensorFlow's own float32 result, on
each of three random batches.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.assembly.samples import as_examples, distance, random_targets
from fleetfed.models.builder import reference
from fleetfed.models.builder.layers import layers_of
from fleetfed.models.builder.layout import piece_values
from fleetfed.models.builder.programs import Programs
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model import optimizers
from fleetfed.shared.model.arrays import part_of
from fleetfed.shared.model.card import ModelCard, TensorKind
from fleetfed.shared.model.optimizers import Adam, Optimizer, Sgd
from fleetfed.shared.model.runtime.feeds import loss_feeds
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import write_weights

Floats = NDArray[np.float32]
Array = NDArray[Any]

GRADIENT_RELATIVE_TOLERANCE = 1e-3
"""A file is rejected if a tensor's gradient has this relative error. A correct file stays below 1e-5."""
_LOSS_RELATIVE_TOLERANCE = 1e-2
_MAX_RANDOM_BATCHES = 3
_MAX_FILE_TO_TENSORFLOW_ERROR_RATIO = 3.0
"""A file's error may be this many times the error of TensorFlow's own float32."""
_TENSOR_TO_GRADIENT_NORM_RATIO_FLOOR = 1e-2
"""A tensor's error is relative to at least this fraction of the whole gradient's norm. A bias before a normalization
has a true gradient of zero, so its computed gradient is only rounding error."""


def verify(programs: Programs, data: bytes, card: ModelCard) -> None:
    """Compare a file with the Keras model that it came from.

    Args:
        programs: the programs that were converted into the file. Their Keras model is left unchanged.
        data: the converted .tflite file.
        card: the file's model card.

    Raises:
        ConfigError: something differs, or no TFLite runtime is installed.
    """
    model = programs.interface.model
    original_weights = model.get_weights()
    try:
        _Verification(programs, data, card).run()
    finally:
        model.set_weights(original_weights)


class _Verification:
    def __init__(self, programs: Programs, data: bytes, card: ModelCard) -> None:
        self._programs = programs
        self._card = card
        self._objective = programs.objective
        self._model = programs.interface.model
        self._perturbed_weights = self._perturb_weights()
        self._flat = self._table_values()
        patched = bytearray(data)
        write_weights(patched, card.table, self._flat)
        self._file = bytes(patched)

    def _perturb_weights(self) -> list[Array]:
        """Perturb all weights of the table slightly, because zeros and ones would hide a missing term."""
        rng = np.random.default_rng(0xF1EE7)
        values: list[Array] = self._model.get_weights()
        for index in {piece.weight for piece in self._programs.pieces}:
            noise = 0.05 * rng.normal(size=values[index].shape).astype(np.float32)
            values[index] = np.abs(values[index] + noise) if (values[index] > 0).all() else values[index] + noise
        self._model.set_weights(values)
        return values

    def _table_values(self) -> Floats:
        values = [np.asarray(variable) for variable in self._model.weights]
        return np.concatenate([piece_values(values, piece).reshape(-1) for piece in self._programs.pieces])

    def run(self) -> None:
        for constants in (False, True):
            with Model(self._file, self._card, constants=constants) as built:
                self._compare_evaluation(built)
        with Model(self._file, self._card) as built:
            for count in dict.fromkeys((self._card.batch, -(-self._card.batch // 3))):
                self._compare_gradients(built, count)
            for rule in (
                Sgd(lr=0.1, momentum=0.9, nesterov=True, proximal=0.3, weight_decay=0.1, clip_norm=0.5),
                Adam(lr=0.1, epsilon=0.01, nesterov=True, proximal=0.3, weight_decay=0.1, clip_norm=0.5),
            ):
                self._compare_steps(built, rule)

    def _compare_evaluation(self, built: Model) -> None:
        x, y = self._examples(0)
        outputs, loss, score = reference.evaluate(self._objective, loss_feeds(self._card, x, y, None))
        for inferred in map(built.infer, [x, built.after_base(x)] if self._card.features else [x]):
            for card_output, output in zip(self._card.outputs, outputs, strict=True):
                self._check("the output", part_of(inferred, card_output.name), output)
        evaluation = built.evaluate(x, y)
        self._check("the evaluated loss", evaluation.loss_sum, loss)
        # Near-equal class scores may be ranked either way, so a small difference in the metric is tolerated.
        if abs(evaluation.score_sum - score) > 0.01 * len(x) + 1 / math.prod(self._card.output.shape):
            self._check("the metric", evaluation.score_sum, score)

    def _compare_gradients(self, built: Model, count: int) -> None:
        """Compare loss, gradients and moving statistics for a batch with this many real examples."""
        worst_tensor = ""
        worst_error = np.inf
        limit = GRADIENT_RELATIVE_TOLERANCE
        for draw in range(_MAX_RANDOM_BATCHES):
            feeds = self._examples(draw)
            w = np.random.default_rng(draw).uniform(0.5, 1.5, self._card.batch).astype(np.float32)
            w[count:] = 0
            loss, actual = built.gradients(*feeds, w)
            expected_loss, expected = self._reference(feeds, w, count)
            self._check_statistics(built, feeds, w)
            loss_error = _relative_error(loss, expected_loss)
            worst_tensor, worst_error = self._worst_tensor(actual, expected)
            if loss_error < _LOSS_RELATIVE_TOLERANCE and worst_error < GRADIENT_RELATIVE_TOLERANCE / 10:
                return
            # A file's error may be somewhat larger than that of TensorFlow's own float32.
            exact_loss, exact = self._float64_reference(feeds, w, count) or (expected_loss, expected)
            loss_limit = max(
                _LOSS_RELATIVE_TOLERANCE,
                _MAX_FILE_TO_TENSORFLOW_ERROR_RATIO * _relative_error(expected_loss, exact_loss),
            )
            self._check("the loss", loss, exact_loss, limit=loss_limit)
            worst_tensor, worst_error = self._worst_tensor(actual, exact)
            limit = max(
                GRADIENT_RELATIVE_TOLERANCE,
                _MAX_FILE_TO_TENSORFLOW_ERROR_RATIO * self._worst_tensor(expected, exact)[1],
            )
            if worst_error < limit:
                return
        raise self._mismatch_error(f"the gradient of {worst_tensor}", worst_error, limit)

    def _reference(self, feeds: Sequence[Array], w: Array, count: int, precise: bool = False) -> tuple[float, Floats]:
        """Return Keras's loss and flat gradient on the real examples. The model keeps its updated statistics."""
        self._model.set_weights(self._perturbed_weights)
        batch = loss_feeds(self._card, feeds[0][:count], feeds[1][:count], w[:count])
        loss, trained_gradients = reference.gradients(self._objective, batch, precise=precise)
        gradients = [np.zeros(variable.shape, np.float32) for variable in self._model.weights]
        indices = {id(variable): index for index, variable in enumerate(self._model.weights)}
        for variable, gradient in zip(self._model.trainable_weights, trained_gradients, strict=True):
            gradients[indices[id(variable)]] = gradient
        flat = [piece_values(gradients, piece).reshape(-1) for piece in self._programs.pieces]
        return loss, np.concatenate(flat).astype(np.float32)

    def _float64_reference(self, feeds: Sequence[Array], w: Array, count: int) -> tuple[float, Floats] | None:
        """Return the result of `_reference` in float64, or None if a layer does not support that."""
        try:
            return self._reference(feeds, w, count, precise=True)
        # Custom layers may support only float32, and can raise any exception for float64.
        except Exception:  # noqa: BLE001
            return None

    def _check_statistics(self, built: Model, feeds: Sequence[Array], w: Array) -> None:
        """Compare the moving statistics after one step with those that Keras has just computed."""
        if not self._card.kinds:
            return
        expected = self._table_values()
        x, y = feeds
        real = np.flatnonzero(w)
        if len(real) < self._card.batch:
            # Pass only the real examples. `train_epoch` pads the batch with copies of them, not with garbage.
            x, y = x[real], y[real]
        built.set_weights(self._flat)
        built.train_epoch(x, y, optimizer=Sgd(lr=0.0), order=np.arange(len(x)))
        actual = built.get_weights()
        built.set_weights(self._flat)
        for slot, part, kind in zip(self._card.tensors, self._card.table.splits(), self._card.kinds, strict=True):
            if kind is not TensorKind.TRAINED:
                self._check(f"the statistic {slot.name}", actual[part], expected[part])

    def _compare_steps(self, built: Model, rule: Optimizer) -> None:
        """Compare two of the file's optimizer steps with the same steps in NumPy, using the file's gradients."""
        x, y = self._examples(0)
        order = np.arange(self._card.batch)
        clip = rule.clip_norm if self._card.clips else 0.0
        built.set_weights(self._flat)
        weights = []
        for _ in range(2):
            built.train_epoch(x, y, optimizer=rule, order=order)
            weights.append(built.get_weights())
        trained = np.concatenate([np.full(slot.size, kind is TensorKind.TRAINED) for slot, kind in self._slots()])
        first_moment: Array = np.zeros_like(self._flat)
        second_moment: Array = np.zeros_like(self._flat)
        before: Array = self._flat
        for step, after in enumerate(weights):
            built.set_weights(before)
            _, gradient = built.gradients(x, y, np.ones(len(x), np.float32), optimizer=Sgd(noise=step))
            hyperparameters = {key: float(value) for key, value in optimizers.step_constants(rule, step).items()}
            g = gradient + hyperparameters["mu"] * (before - self._flat)
            if clip:
                for part in self._card.table.splits():
                    g[part] *= min(1.0, clip / max(float(np.linalg.norm(g[part])), 1e-30))
            first_moment = first_moment * hyperparameters["keep"] + g * hyperparameters["take"]
            move = first_moment * hyperparameters["rate"] + g * hyperparameters["fresh"]
            if "take2" in hyperparameters:
                second_moment = second_moment * hyperparameters["keep2"] + g * g * hyperparameters["take2"]
                move = move / (np.sqrt(second_moment + hyperparameters["floor2"]) + hyperparameters["floor"])
            expected = self._apply_constraints(before, before * -hyperparameters["decay"] - move)
            self._check(f"step {step + 1} of {type(rule).__name__}", (after - before)[trained], expected[trained])
            before = after
        built.set_weights(self._flat)

    def _apply_constraints(self, before: Floats, change: Array) -> Array:
        """Return the change that remains after Keras's constraints are applied at the end of the step."""
        for piece, part in zip(self._programs.pieces, self._card.table.splits(), strict=True):
            if piece.constraint is not None:
                after = (before[part] + change[part]).astype(np.float32).reshape(piece.shape)
                change[part] = np.asarray(piece.constraint(after)).reshape(-1) - before[part]
        return change

    def _slots(self) -> Iterable[tuple[Any, TensorKind]]:
        kinds = self._card.kinds or (TensorKind.TRAINED,) * len(self._card.tensors)
        return zip(self._card.tensors, kinds, strict=True)

    def _examples(self, seed: int) -> tuple[Array, Array]:
        """Return a batch of random inputs and targets, as `Model` takes them."""
        rng = np.random.default_rng([seed, 0xDA7A])
        batch = self._card.batch
        card = self._card
        feeds: list[Array] = []
        tokens = [getattr(layer, "input_dim", getattr(layer, "num_tokens", None)) for layer in layers_of(self._model)]
        token_limit = min((count for count in tokens if isinstance(count, int)), default=256)
        for model_input, is_integer in zip(card.inputs, self._programs.takes_integers(), strict=True):
            shape = (batch, *model_input.shape)
            values = rng.integers(0, token_limit, shape) if is_integer else rng.normal(size=shape)
            feeds.append(values.astype(model_input.dtype))
        for padding in (output.padding for output in card.outputs if output.padding):
            feeds[padding.input][::2, -1] = padding.value
        return as_examples(card, feeds), random_targets(card, batch, rng)

    def _worst_tensor(self, actual: Floats, expected: Floats) -> tuple[str, float]:
        """Return the tensor whose gradient has the largest error, and that error."""
        errors = {"": 0.0}
        floor = _TENSOR_TO_GRADIENT_NORM_RATIO_FLOOR * float(np.linalg.norm(expected))
        for slot, part in zip(self._card.tensors, self._card.table.splits(), strict=True):
            errors[slot.name] = distance(actual[part], expected[part], floor)
        return max(errors.items(), key=lambda item: np.inf if np.isnan(item[1]) else item[1])

    def _check(self, subject: str, actual: Any, expected: Any, limit: float = GRADIENT_RELATIVE_TOLERANCE) -> None:
        if not np.isfinite(expected).all():
            raise ConfigError(
                f"model {self._card.name}: the file cannot be verified, because {subject} is NaN or infinite in Keras "
                "itself for random inputs. Keep the arguments of logarithms, roots and divisions positive, for example "
                "with a softplus or an epsilon"
            )
        error = distance(np.asarray(actual), np.asarray(expected), 0.0)
        # `error >= limit` would let NaN pass.
        if not error < limit:
            raise self._mismatch_error(subject, error, limit)

    def _mismatch_error(self, subject: str, error: float, limit: float) -> ConfigError:
        return ConfigError(
            f"model {self._card.name}: the converted file is wrong: {subject} differs from Keras by {error:.1e} "
            f"(relative), but the limit is {limit:.0e}. The file was not written. Please report this as a bug."
        )


def _relative_error(actual: float, expected: float) -> float:
    return distance(np.asarray(actual), np.asarray(expected), 0.0)
