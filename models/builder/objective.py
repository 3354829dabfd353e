"""The losses and the metric that a model is trained with, as functions of a batch.

A batch is a mapping with the names of `shared.model.runtime.feeds`. Its loss is a sum of products. One factor depends
on the model (`Objective.terms`), and the other on weights, masks and the reduction (`Objective.shares`). So the shares
are also the gradients that backpropagation starts with.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import keras
import tensorflow as tf

from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.rehearsal import rehearsal_specs, with_offsets, with_rehearsal_losses
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT
from fleetfed.shared.model.card import Output, Task, main_output, metric_of, target_feeds, weight_feeds
from fleetfed.shared.wire.metric import Metric

Tensor = Any
Batch = Mapping[str, Tensor]


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """One output of a model, and its loss.

    Attributes:
        output: the output as the card describes it.
        function: Keras's loss of targets and outputs, of shape (n, *output.steps); None for no loss.
        one_hot: whether the loss takes one-hot classes.
        weight: the output's entry in ``loss_weights``.
        reduction: Keras's name for how a batch's losses are reduced, such as ``mean`` or ``sum``.
        batchwise: whether ``function`` returns one number for the whole batch, instead of one per example.
    """

    output: Output
    function: Callable[[Tensor, Tensor], Tensor] | None = None
    one_hot: bool = False
    weight: float = 1.0
    reduction: str = "mean"
    batchwise: bool = False

    def target(self, y: Tensor, dtype: Any) -> Tensor:
        """Return targets as the loss takes them."""
        if self.output.task is not Task.CLASSIFICATION:
            return tf.cast(y, dtype)
        if self.output.shape[-1] == 1:
            return tf.expand_dims(tf.cast(y, dtype), -1)
        if self.one_hot:
            return tf.one_hot(y, self.output.classes, dtype=dtype)
        # Keras passes floats to every loss, and a custom one may rely on that.
        return tf.cast(y, dtype) if self.output.custom_loss else y


@dataclass(frozen=True, slots=True)
class Objective:
    """What a model learns.

    Attributes:
        interface: the model.
        heads: one for each output, in the order of `keras.tree.flatten`.
        overridden: whether the model's own ``compute_loss`` replaces the losses of the heads.
        rehearses: whether a training batch can have the original's logits as targets.
        takes_offsets: whether its other examples can have offsets there; see `ORIGINAL_LOGITS_INPUT`.
    """

    interface: Interface
    heads: tuple[Head, ...]
    overridden: bool = False
    rehearses: bool = False
    takes_offsets: bool = False

    @property
    def outputs(self) -> tuple[Output, ...]:
        """The outputs, as in the card."""
        return tuple(head.output for head in self.heads)

    def specs(self, batch: int | None) -> list[Any]:
        """Return the named specs of a batch: inputs, targets and weights. Only a training batch has a fixed size."""
        targets = target_feeds(self.outputs).items()
        weights = weight_feeds(self.outputs).items()
        return [
            *self.interface.feeds(batch),
            *(
                tf.TensorSpec((batch, *(output.target_shape or ())), output.target_dtype, name)
                for name, output in targets
            ),
            *(tf.TensorSpec((batch, *output.steps), name=name) for name, output in weights),
            tf.TensorSpec((batch,), name="w"),
            *(rehearsal_specs(self.outputs[0], batch) if self.rehearses and batch else ()),
        ]

    def as_batch(self, feeds: Sequence[Tensor], size: int | None = None) -> Batch:
        """Return a batch by name, given one tensor for each of the `specs`."""
        return {spec.name: feed for spec, feed in zip(self.specs(size), feeds, strict=True)}

    def terms(self, batch: Batch, *, training: bool) -> tuple[list[Tensor], list[Tensor]]:
        """Run the model, and return its outputs and the terms of its loss.

        Each head with a loss has a term of shape (n, steps), or a scalar if it is `Head.batchwise`. Regularizers and
        ``add_loss`` add one scalar. With a custom ``compute_loss``, the only term is a scalar.
        """
        model = self.interface.model
        inputs = [batch[model_input.name] for model_input in self.interface.inputs]
        structure = self.interface.call(inputs, training=training)
        outputs = keras.tree.flatten(structure)
        targets: list[Tensor | None] = []
        for head, output in zip(self.heads, outputs, strict=True):
            if head.output.task is Task.NONE:
                targets.append(None)
            else:
                targets.append(head.target(self._targets(head, batch), output.dtype))

        if self.overridden:
            weights = [batch["w"] * batch.get(f"w_{head.output.name}", 1.0) for head in self.heads]
            y = keras.tree.pack_sequence_as(structure, targets)
            w = keras.tree.pack_sequence_as(structure, weights)
            # Pass `training` only if the model's `compute_loss` accepts it.
            mode = {}
            if "training" in inspect.signature(model.compute_loss).parameters:
                mode["training"] = training
            loss = model.compute_loss(self.interface.packed(inputs), y, structure, w, **mode)
            return outputs, [tf.reshape(loss, [])]

        terms = []
        for head, output, target in zip(self.heads, outputs, targets, strict=True):
            if head.function:
                shape = [] if head.batchwise else [-1, math.prod(head.output.steps)]
                terms.append(tf.reshape(head.function(target, output), shape))
        if IS_REHEARSED_INPUT in batch:
            if self.takes_offsets and (function := self.heads[0].function):
                terms[0] = with_offsets(terms[0], partial(function, targets[0]), self.outputs[0], outputs[0], batch)
            terms[0] = with_rehearsal_losses(terms[0], self.outputs[0], outputs[0], batch)
        penalties = [tf.reduce_sum(penalty) if penalty.shape.rank else penalty for penalty in model.losses]
        if penalties:
            terms.append(tf.add_n(penalties))
        return outputs, terms

    def shares(self, batch: Batch, terms: Sequence[Tensor]) -> list[Tensor]:
        """Return the factor of each term in the loss of the batch, in the term's shape."""
        is_real = real_examples(batch)
        example_count = tf.maximum(tf.reduce_sum(is_real), 1.0)
        shares = []
        for head in (candidate for candidate in self.heads if candidate.function and not self.overridden):
            steps = math.prod(head.output.steps)
            step_weights = batch.get(f"w_{head.output.name}")
            share = (
                batch["w"][:, None]
                if step_weights is None
                else batch["w"][:, None] * tf.reshape(step_weights, [-1, steps])
            )
            count = example_count * float(steps)
            if (step_mask := self._step_mask(head, batch)) is not None:
                share *= step_mask
                count = tf.maximum(tf.reduce_sum(step_mask * is_real[:, None]), 1.0)
            elif step_weights is None and steps > 1:
                share = tf.tile(share, [1, steps])
            if head.reduction == "mean_with_sample_weight":
                count = tf.maximum(tf.reduce_sum(share), 1e-12)
            share = (share if head.reduction == "sum" else share / count) * head.weight
            shares.append(tf.reduce_sum(share) if head.batchwise else share)
        # The remaining terms have a share of 1, computed at run time. The converter would fold a literal 1, and store a
        # constant gradient as large as each penalized weight.
        return [*shares, *(tf.reduce_sum(is_real) / example_count for _ in terms[len(shares) :])]

    def evaluation(self, batch: Batch, outputs: Sequence[Tensor], terms: Sequence[Tensor]) -> dict[str, Tensor]:
        """Return the results of the signature ``evaluate``; see `shared.model.runtime.interpreter.Evaluation`."""
        is_real = real_examples(batch)
        loss = batch_loss(terms, self.shares(batch, terms)) * tf.reduce_sum(is_real)
        if metric_of(self.outputs) is Metric.LOSS:
            return {"loss": loss, "score": tf.identity(loss)}
        index = self.outputs.index(main_output(self.outputs))
        head = self.heads[index]
        scores = _scores(head.output, outputs[index], self._targets(head, batch))
        if (step_mask := self._step_mask(head, batch)) is None:
            return {"loss": loss, "score": tf.reduce_sum(_mean_per_step(scores, 1)[:, 0] * is_real)}
        step_mask *= is_real[:, None]
        count = tf.reduce_sum(step_mask)
        mean = tf.reduce_sum(_mean_per_step(scores, step_mask.shape[1]) * step_mask) / tf.maximum(count, 1.0)
        return {"loss": loss, "score": mean * tf.reduce_sum(is_real), "count": count}

    def _targets(self, head: Head, batch: Batch) -> Tensor:
        if head.output.task is Task.RECONSTRUCTION:
            return batch[self.interface.inputs[0].name]
        return batch["y" if len(self.heads) == 1 else f"y_{head.output.name}"]

    def _step_mask(self, head: Head, batch: Batch) -> Tensor | None:
        """Return 0 for each padded step and ignored label, else 1, shape (n, steps); None if all steps count."""
        output = head.output
        steps = math.prod(head.output.steps)
        step_mask = None
        if padding := output.padding:
            source = self.interface.inputs[padding.input]
            masked = math.prod(source.shape[: padding.axes])
            values = tf.reshape(batch[source.name], [-1, masked, math.prod(source.shape) // masked])
            differs = tf.cast(tf.not_equal(tf.cast(values, tf.float32), padding.value), tf.float32)
            step_mask = tf.reshape(
                tf.tile(tf.reduce_max(differs, 2, keepdims=True), [1, 1, steps // masked]), [-1, steps]
            )
        if output.ignore_class is not None:
            labeled = tf.cast(
                tf.not_equal(tf.reshape(self._targets(head, batch), [-1, steps]), output.ignore_class), tf.float32
            )
            step_mask = labeled if step_mask is None else step_mask * labeled
        return step_mask


def real_examples(batch: Batch) -> Tensor:
    """Return 1 for each real example and 0 for the padding of a short batch, by arithmetic that runtimes vectorize."""
    return tf.nn.relu6(batch["w"] * 1e30) * (1 / 6)


def batch_loss(terms: Sequence[Tensor], shares: Sequence[Tensor]) -> Tensor:
    """Return the loss of a batch."""
    products = [term * tf.cast(share, term.dtype) for term, share in zip(terms, shares, strict=True)]
    first, *others = (tf.reduce_sum(product) if product.shape.rank else product for product in products)
    return sum((tf.cast(term_loss, first.dtype) for term_loss in others), first)


def _scores(output: Output, predicted: Tensor, y: Tensor) -> Tensor:
    """Return 1 for each right answer and 0 for each wrong one, or the absolute errors."""
    threshold = 0.5 if output.probabilities else 0.0
    match output.task:
        case Task.CLASSIFICATION if output.shape[-1] == 1:
            correct = tf.equal(tf.cast(predicted[..., 0] > threshold, tf.int32), y)
        case Task.CLASSIFICATION:
            correct = tf.equal(tf.argmax(predicted, axis=-1, output_type=tf.int32), y)
        case Task.MULTI_LABEL:
            correct = tf.equal(predicted > threshold, y > 0.5)
        case _:
            return tf.abs(predicted - tf.cast(y, predicted.dtype))
    return tf.cast(correct, tf.float32)


def _mean_per_step(values: Tensor, steps: int) -> Tensor:
    """Return the mean of each step of each example, shape (n, steps)."""
    size = math.prod(values.shape[1:]) // steps
    return tf.reshape(values, [-1, steps]) if size == 1 else tf.reduce_mean(tf.reshape(values, [-1, steps, size]), 2)
